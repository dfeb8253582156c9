package api

import (
	"context"
	"errors"
	"net/http"

	"k8s.io/apimachinery/pkg/labels"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// OperationPath holds the path parameters of an operation.
type OperationPath struct {
	Intent string `path:"intent_id" doc:"ID of the operation."`
}

type (
	operationList struct {
		rest.NumberedPage
		Node          string `query:"node_id" doc:"Filter by node."`
		Resource      string `query:"resource_id" doc:"Filter by stream name, or __configuration__."`
		Operation     string `query:"operation" doc:"Filter by type: set_state, restart, config_apply or config_rollback."`
		State         string `query:"state" doc:"Filter by state: accepted, converging, converged, retrying, blocked, superseded or canceled."`
		CorrelationID string `query:"correlation_id" doc:"Filter by the correlation ID of the originating request."`
	}
	operationOutput struct{ Body hubv1.Operation }
	operationCancel struct {
		OperationPath
		MutationHeaders
	}
)

var (
	verbs  = []hubv1.Verb{hubv1.VerbSetState, hubv1.VerbRestart, hubv1.VerbConfigApply, hubv1.VerbConfigRollback}
	states = []hubv1.IntentState{
		hubv1.IntentAccepted, hubv1.IntentConverging, hubv1.IntentConverged, hubv1.IntentRetrying,
		hubv1.IntentBlocked, hubv1.IntentSuperseded, hubv1.IntentCanceled,
	}
)

func (s *service) registerOperations(a *rest.API) {
	tag := routeGroup("Operations")
	rest.Register(a, tag.get(operationsPath, "list-operations", "List operations, newest first"), s.listOperations)
	rest.Register(a, tag.get(operationsPath+"/{intent_id}", "get-operation", "Get an operation"), s.getOperation)
	rest.Register(a, tag.write(http.MethodDelete, operationsPath+"/{intent_id}", "cancel-operation", http.StatusOK, "Cancel an intent",
		"Prevents further attempts. An attempt that was already dispatched is not undone, and its outcome remains visible."), s.cancelOperation)
}

func (in *operationList) selector() (labels.Selector, error) {
	if in.Operation != "" {
		if err := oneOf("operation", hubv1.Verb(in.Operation), verbs); err != nil {
			return nil, err
		}
	}
	if in.State != "" {
		if err := oneOf("state", hubv1.IntentState(in.State), states); err != nil {
			return nil, err
		}
	}
	set := labels.Set{}
	for label, value := range map[string]string{
		hub.LabelNode: in.Node, hub.LabelResource: in.Resource, hub.LabelOperation: in.Operation,
		hub.LabelState: in.State, hub.LabelCorrelation: in.CorrelationID,
	} {
		if value != "" {
			set[label] = value
		}
	}
	return labels.SelectorFromValidatedSet(set), nil
}

func (s *service) listOperations(ctx context.Context, in *operationList) (*page[hubv1.Operation], error) {
	selector, err := in.selector()
	if err != nil {
		return nil, err
	}
	q := store.Query{Selector: selector, NewestFirst: true}
	return listPage(ctx, s.Store, hub.Operations, q, in.NumberedPage, func(r store.Reader, o *hub.Operation) (hubv1.Operation, error) {
		return renderOperation(r, &o.Status)
	})
}

func (s *service) getOperation(ctx context.Context, in *OperationPath) (*operationOutput, error) {
	out := &operationOutput{}
	err := s.Store.View(ctx, func(r store.Reader) error {
		i, err := s.Ledger.Operation(r, in.Intent)
		if err != nil {
			return err
		}
		out.Body, err = renderOperation(r, i)
		return err
	})
	return out, err
}

// renderOperation converts an intent to its wire form. Its stream may have been deleted.
func renderOperation(r store.Reader, i *hub.Intent) (hubv1.Operation, error) {
	st, err := hub.Streams.Get(r, hubv1.StreamName(i.Node, i.Resource))
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return hubv1.Operation{}, err
	}
	return wireOperation(i, st), nil
}

func (s *service) cancelOperation(ctx context.Context, in *operationCancel) (*response[hubv1.Operation], error) {
	m, err := s.begin(ctx, nil)
	if err != nil {
		return nil, err
	}
	return commit(ctx, m, http.StatusOK, func(tx store.Tx) (*change[hubv1.Operation], error) {
		intent, err := s.Ledger.Cancel(tx, in.Intent)
		if err != nil {
			return nil, err
		}
		body, err := renderOperation(tx, intent)
		if err != nil {
			return nil, err
		}
		return &change[hubv1.Operation]{
			body: body, kind: kindOperation, name: intent.ID,
			detail: map[string]any{"node_id": intent.Node, "resource_id": intent.Resource, "generation": intent.Generation},
		}, nil
	})
}
