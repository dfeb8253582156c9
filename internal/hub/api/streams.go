package api

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/labels"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type (
	streamList struct {
		NodePath
		rest.NumberedPage
		Convergence string `query:"convergence" doc:"Filter by convergence state: unknown, pending, applying, in_sync, degraded or blocked."`
	}
	allStreamList struct {
		rest.NumberedPage
		Node        string `query:"node_id" doc:"Filter by node. The node does not have to exist."`
		Convergence string `query:"convergence" doc:"Filter by convergence state: unknown, pending, applying, in_sync, degraded or blocked."`
	}
	streamOutput struct {
		ETag string `header:"ETag" doc:"The desired generation."`
		Body hubv1.Stream
	}
	desiredStatePut struct {
		StreamPath
		ConditionalHeaders
		Body hubv1.DesiredState
	}
	restartPost struct {
		StreamPath
		ConditionalHeaders
		ActionID string `header:"X-Action-ID" doc:"Alternative to action_id in the body."`
		Body     *hubv1.RestartAction
	}
)

func (s *service) registerStreams(a *rest.API) {
	tag := routeGroup("Streams")
	rest.Register(a, tag.get(streamsPath, "list-streams", "List a node's streams, sorted by name"), s.listStreams)
	rest.Register(a, tag.get(allStreamsPath, "list-all-streams", "List all streams, sorted by node and name"), s.listAllStreams)
	rest.Register(a, tag.get(streamPath, "get-stream", "Get a stream"), s.getStream)
	rest.Register(a, tag.write(http.MethodPatch, streamPath, "annotate-stream", http.StatusOK, "Change a stream's annotations",
		"Creates no generation. The annotations are dropped when the stream is removed."), s.annotateStream)
	rest.Register(a, tag.write(http.MethodPut, streamPath+"/desired-state", "set-desired-state", http.StatusAccepted, "Set a stream's desired state",
		"Creates the stream if it does not exist. 202 means that the desired state is stored, even if the node is offline. "+
			"Follow the operation or the stream's convergence for the outcome."), s.setDesiredState)
	rest.Register(a, tag.write(http.MethodPost, streamPath+"/actions/restart", "restart-stream", http.StatusAccepted, "Restart a stream",
		"The operation converges once the agent reports the action as completed and the stream as running."), s.restartStream)
}

func splitStream(name string) (node, resource string) {
	node, resource, _ = strings.Cut(name, "/")
	return node, resource
}

var convergences = []hubv1.ConvergenceState{
	hubv1.ConvergenceUnknown, hubv1.ConvergencePending, hubv1.ConvergenceApplying,
	hubv1.ConvergenceInSync, hubv1.ConvergenceDegraded, hubv1.ConvergenceBlocked,
}

// convergenceSelector returns the selector for a convergence filter, or nil if the filter is empty.
func convergenceSelector(convergence string) (labels.Selector, error) {
	if convergence == "" {
		return nil, nil
	}
	if err := oneOf("convergence", hubv1.ConvergenceState(convergence), convergences); err != nil {
		return nil, err
	}
	return labels.SelectorFromValidatedSet(labels.Set{hub.LabelConvergence: convergence}), nil
}

// oneOf returns a validation error unless value is in allowed.
func oneOf[T ~string](field string, value T, allowed []T) error {
	return problem.Invalid(validateEnum(field, value, allowed)...)
}

func validateEnum[T ~string](field string, value T, allowed []T) []rest.Cause {
	if slices.Contains(allowed, value) {
		return nil
	}
	names := make([]string, len(allowed))
	for i, k := range allowed {
		names[i] = string(k)
	}
	return []rest.Cause{{Field: field, Message: "must be one of " + strings.Join(names, ", ")}}
}

func (s *service) listStreams(ctx context.Context, in *streamList) (*page[hubv1.Stream], error) {
	out, err := s.listAllStreams(ctx, &allStreamList{NumberedPage: in.NumberedPage, Node: in.Node, Convergence: in.Convergence})
	if err != nil || out.Body.Total > 0 {
		return out, err
	}
	// Distinguish a node without streams from one that does not exist.
	return out, s.Store.View(ctx, func(r store.Reader) error {
		_, err := s.Ledger.Node(r, in.Node)
		return err
	})
}

func (s *service) listAllStreams(ctx context.Context, in *allStreamList) (*page[hubv1.Stream], error) {
	selector, err := convergenceSelector(in.Convergence)
	if err != nil {
		return nil, err
	}
	q := store.Query{Selector: selector}
	if in.Node != "" {
		q.Prefix = hubv1.StreamName(in.Node, "")
	}
	return listPage(ctx, s.Store, hub.Streams, q, in.NumberedPage, func(_ store.Reader, st *hub.Stream) (hubv1.Stream, error) {
		return wireStream(st), nil
	})
}

func (s *service) getStream(ctx context.Context, in *StreamPath) (*streamOutput, error) {
	st, err := s.stream(ctx, in)
	if err != nil {
		return nil, err
	}
	return &streamOutput{ETag: hubv1.ETag(st.Spec.Generation()), Body: wireStream(st)}, nil
}

func (s *service) stream(ctx context.Context, in *StreamPath) (*hub.Stream, error) {
	var st *hub.Stream
	err := s.Store.View(ctx, func(r store.Reader) (err error) {
		st, err = s.Ledger.Stream(r, in.Node, in.Stream)
		return err
	})
	return st, err
}

func (s *service) setDesiredState(ctx context.Context, in *desiredStatePut) (*response[hubv1.StreamAccepted], error) {
	var causes []rest.Cause
	switch {
	case in.Body.State == "":
		causes = append(causes, rest.Cause{Field: "state", Message: "is required: running, stopped or absent"})
	case !in.Body.State.ValidDesired():
		causes = append(causes, rest.Cause{Field: "state", Message: "must be running, stopped or absent"})
	}
	return s.declare(ctx, in.Body, causes, ledger.Mutation{
		Node: in.Node, Resource: in.Stream, Verb: hubv1.VerbSetState, State: in.Body.State, ConfigVersion: in.Body.ConfigVersion,
	})
}

func (s *service) restartStream(ctx context.Context, in *restartPost) (*response[hubv1.StreamAccepted], error) {
	action := cmp.Or(in.Body, &hubv1.RestartAction{})
	var causes []rest.Cause
	field := "action_id"
	switch {
	case action.ActionID == "":
		field = "X-Action-ID"
		action.ActionID = in.ActionID
	case in.ActionID != "" && in.ActionID != action.ActionID:
		causes = append(causes, rest.Cause{Field: field, Message: "must be the same as the X-Action-ID header"})
	}
	if action.ActionID != "" {
		if err := hubv1.ValidateID(action.ActionID); err != nil {
			causes = append(causes, rest.Cause{Field: field, Message: err.Error()})
		}
	}
	return s.declare(ctx, action, causes, ledger.Mutation{Node: in.Node, Resource: in.Stream, Verb: hubv1.VerbRestart, ActionID: action.ActionID})
}

// declare creates a new generation of a stream or node configuration. causes are validation errors
// that the caller found in the body.
func (s *service) declare(ctx context.Context, body any, causes []rest.Cause, d ledger.Mutation, checks ...check) (*response[hubv1.StreamAccepted], error) {
	m, err := s.begin(ctx, body)
	if err != nil {
		return nil, err
	}
	if stream := rest.Request(ctx).PathValue("stream_id"); stream != "" {
		if err := hubv1.ValidateID(stream); err != nil {
			causes = append(causes, rest.Cause{Field: "stream_id", Message: err.Error()})
		}
	}
	if err := problem.Invalid(causes...); err != nil {
		return nil, err
	}
	return m.commitIntent(ctx, d, checks...)
}

// commitIntent stores the intent of a valid request.
func (m *mutation) commitIntent(ctx context.Context, d ledger.Mutation, checks ...check) (*response[hubv1.StreamAccepted], error) {
	d.Principal, d.CorrelationID = m.caller.User, rest.RequestID(ctx)
	return commit(ctx, m, http.StatusAccepted, func(tx store.Tx) (*change[hubv1.StreamAccepted], error) {
		match, conditional, err := precondition(ctx)
		if err != nil {
			return nil, err
		}
		d.Match = match
		for _, check := range checks {
			if err := check(tx, &d); err != nil {
				return nil, err
			}
		}
		intent, err := m.Ledger.Declare(tx, d)
		if err != nil {
			return nil, err
		}
		return &change[hubv1.StreamAccepted]{
			body: wireAccepted(intent), location: operationsPath + "/" + intent.ID, etag: hubv1.ETag(intent.Generation),
			kind: kindStream, name: hubv1.StreamName(intent.Node, intent.Resource),
			detail: auditDetail{
				IntentID: intent.ID, Generation: intent.Generation, State: intent.Desired.State,
				ConfigVersion: intent.Desired.ConfigVersion, ActionID: intent.Desired.ActionID, Unconditional: !conditional,
			},
		}, nil
	})
}

// check validates or completes a mutation inside its transaction.
type check func(store.Tx, *ledger.Mutation) error

type auditDetail struct {
	IntentID      string      `json:"intent_id"`
	Generation    int64       `json:"generation"`
	State         hubv1.State `json:"state"`
	ConfigVersion string      `json:"config_version,omitempty"`
	ActionID      string      `json:"action_id,omitempty"`
	// Unconditional is set if the request had no precondition.
	Unconditional bool `json:"unconditional,omitempty"`
}
