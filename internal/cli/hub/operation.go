package hub

import (
	"context"
	"fmt"
	"reflect"
	"time"

	"github.com/spf13/cobra"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

type operationSpec struct {
	Stream        string      `json:"stream" doc:"The stream, or __configuration__ for the node's configuration."`
	Type          hubv1.Verb  `json:"type" enum:"set_state,restart,config_apply,config_rollback" doc:"The kind of change."`
	State         hubv1.State `json:"state" doc:"The desired state."`
	Generation    int64       `json:"generation" doc:"The stream generation that the operation created."`
	ConfigVersion string      `json:"configVersion,omitempty" doc:"The desired config version."`
	ActionID      string      `json:"actionId,omitempty" doc:"The ID of a restart."`
	User          string      `json:"user" doc:"The user who requested the change."`
	CorrelationID string      `json:"correlationId" doc:"The ID of the request."`
}

type operationStatus struct {
	resource.Status
	State      hubv1.IntentState       `json:"state" enum:"accepted,converging,converged,retrying,blocked,superseded,canceled" doc:"The operation's progress."`
	Attempts   int                     `json:"attempts" doc:"The number of attempts so far."`
	AttemptID  string                  `json:"attemptId,omitempty" doc:"The ID of the latest attempt."`
	Attempt    *hubv1.OperationAttempt `json:"attempt,omitempty" doc:"The latest attempt."`
	Retry      hubv1.RetryState        `json:"retry" doc:"The retry count, budget and next time."`
	Failure    *hubv1.Failure          `json:"failure,omitempty" doc:"The latest failure."`
	Observed   *hubv1.Observed         `json:"observed,omitempty" doc:"The node's report."`
	FinishedAt *time.Time              `json:"finishedAt,omitempty" doc:"When the operation ended."`
	Duration   string                  `json:"duration,omitempty" doc:"The time from creation to finishedAt."`
}

func operationKind() *resource.Kind {
	return &resource.Kind{
		Kind: "Operation", Singular: "operation", Plural: "operations", ShortNames: []string{"op"},
		Description: "The record of an accepted change to a stream or a node's configuration.",
		Parent:      "Node", ParentLabel: hubv1.LabelNode, Path: "/api/v1/operations",
		Verbs: []meta.Verb{meta.VerbList, meta.VerbGet},
		Columns: []meta.Column{
			nameColumn, nodeColumn,
			{Name: "STREAM", JSONPath: "{.spec.stream}"},
			{Name: "TYPE", JSONPath: "{.spec.type}"},
			{Name: "DESIRED", JSONPath: "{.spec.state} {.spec.configVersion}"},
			{Name: "STATE", JSONPath: "{.status.state}"},
			{Name: "ATTEMPTS", JSONPath: "{.status.attempts}"},
			{Name: "USER", JSONPath: "{.spec.user}"},
			ageColumn,
			{Name: "DURATION", JSONPath: "{.status.duration}"},
			{Name: "CORRELATION", JSONPath: "{.spec.correlationId}", Wide: true},
			{Name: "FAILURE", JSONPath: "{.status.failure.message}", Wide: true},
		},
		DefaultLimit: 50,
		Type:         reflect.TypeFor[meta.Resource[operationSpec, operationStatus]](),
		Open: func(c *client.Client, node string) resource.Collection {
			return operations{hub: c.Hub(), node: node}
		},
	}
}

type operations struct {
	resource.ReadOnly
	hub  client.Hub
	node string
}

func operationObject(o *hubv1.Operation) *meta.Object {
	const generation = 1 // of the Operation object; o.Generation is the stream's
	ready := o.State == hubv1.IntentConverged
	message := fmt.Sprintf("the operation is %s; convergence is %s", o.State, convergenceText(o.Convergence, o.ConvergenceReason))
	status := operationStatus{
		Status: resource.NewStatus(generation, ready, string(o.State), message, o.UpdatedAt),
		State:  o.State, Attempts: o.Attempts, AttemptID: o.AttemptID, Attempt: o.Attempt, Retry: o.Retry,
		Failure: o.Failure, Observed: o.Observed, FinishedAt: o.FinishedAt,
	}
	abandoned := o.State.Ended() && !ready
	if o.State == hubv1.IntentBlocked || abandoned {
		status.MarkStalled()
	}
	if o.FinishedAt != nil {
		status.Duration = ui.Elapsed(o.FinishedAt.Sub(o.CreatedAt))
	}
	m := meta.Metadata{
		Name:       o.IntentID,
		Generation: generation,
		CreatedAt:  o.CreatedAt,
		UpdatedAt:  o.UpdatedAt,
		Labels:     map[string]string{hubv1.LabelNode: o.NodeID},
	}
	return resource.NewObject(m, operationSpec{
		Stream: o.ResourceID, Type: o.Operation, State: o.DesiredState, Generation: o.Generation,
		ConfigVersion: o.ConfigVersion, ActionID: o.ActionID, User: o.Principal, CorrelationID: o.CorrelationID,
	}, status)
}

func (c operations) Get(ctx context.Context, name string) (*meta.Object, error) {
	o, err := c.hub.Operation(ctx, name)
	if err != nil {
		return nil, err
	}
	return operationObject(o), nil
}

func (c operations) List(ctx context.Context, q resource.Query) ([]meta.Object, error) {
	filter := client.OperationFilter{
		Node: c.node, Resource: q.Field("spec.stream"), Operation: q.Field("spec.type"),
		State: q.Field("status.state"), CorrelationID: q.Field("spec.correlationId"),
	}
	limit := q.ServerLimit("spec.stream", "spec.type", "status.state", "spec.correlationId")
	all, err := c.hub.Operations(ctx, filter, limit)
	return resource.Convert(all, operationObject), err
}

func (a *app) cancelCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "operation NAME",
		Aliases: []string{"operations", "op"},
		Short:   "Cancel an operation",
		Long: "Cancel an operation. The stream is blocked until its next change, which starts from what the node runs.\n" +
			"Commands already sent to the node are not undone.",
		Example: "  freehold cancel operation intent-4-17",
	}
	request := func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		o, err := c.Hub().CancelOperation(ctx, t.Name, client.MutationOptions{})
		if err != nil {
			return nil, err
		}
		a.Printf("%s %s\n", t, o.State)
		if o.Attempt != nil {
			a.Notef("The command was already sent to the node (%s) and may still take effect.\n", o.Attempt.State)
		}
		return nil, nil
	}
	return a.BatchAction(cmd, resource.Batch{NamesOnly: true, Request: request})
}
