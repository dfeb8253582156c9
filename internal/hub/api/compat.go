package api

import (
	"context"
	"net/http"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// The compatibility routes create the same intents and responses as the canonical ones.

type (
	streamAction struct {
		StreamPath
		ConditionalHeaders
		Body *Empty
	}
	streamConfigApply struct {
		StreamPath
		ConditionalHeaders
		Body hubv1.ConfigReference
	}
	nodeConfigApply struct {
		NodePath
		ConditionalHeaders
		Body hubv1.ConfigReference
	}
	nodeConfigRollback struct {
		NodePath
		ConditionalHeaders
		Body *Empty
	}
)

func (s *service) registerCompat(a *rest.API) {
	tag := routeGroup("Streams")
	post := func(path, id, summary, description string) rest.Operation {
		return tag.write(http.MethodPost, path, id, http.StatusAccepted, summary, description)
	}
	const legacy = "Compatibility route. It creates the same operation as the canonical route."
	rest.Register(a, post(streamPath+"/restart", "legacy-restart-stream", "Restart a stream", legacy), s.restartStream)
	rest.Register(a, post(streamPath+"/start", "start-stream", "Start a stream", legacy),
		func(ctx context.Context, in *streamAction) (*response[hubv1.StreamAccepted], error) {
			return s.declare(ctx, Empty{}, nil, ledger.Mutation{Node: in.Node, Resource: in.Stream, Verb: hubv1.VerbSetState, State: hubv1.StateRunning}, s.requireDeclared)
		})
	rest.Register(a, post(streamPath+"/stop", "stop-stream", "Stop a stream", legacy),
		func(ctx context.Context, in *streamAction) (*response[hubv1.StreamAccepted], error) {
			return s.declare(ctx, Empty{}, nil, ledger.Mutation{Node: in.Node, Resource: in.Stream, Verb: hubv1.VerbSetState, State: hubv1.StateStopped}, s.requireDeclared)
		})
	rest.Register(a, post(streamPath+"/config/apply", "apply-stream-config", "Apply a config version to a stream", "Creates and starts the stream if it does not exist. A stopped stream stays stopped."),
		func(ctx context.Context, in *streamConfigApply) (*response[hubv1.StreamAccepted], error) {
			return s.applyConfig(ctx, in.Node, in.Stream, in.Body)
		})
	rest.Register(a, post(streamPath+"/config/rollback", "roll-back-stream-config", "Roll a stream back to its previous config version", ""),
		func(ctx context.Context, in *streamAction) (*response[hubv1.StreamAccepted], error) {
			return s.declare(ctx, Empty{}, nil, ledger.Mutation{Node: in.Node, Resource: in.Stream, Verb: hubv1.VerbConfigRollback}, s.requireDeclared)
		})

	tag = "Nodes"
	rest.Register(a, post(nodePath+"/config/apply", "apply-node-config", "Apply a node configuration",
		"The config version must use the node engine. It is tracked as the node's __configuration__ resource."),
		func(ctx context.Context, in *nodeConfigApply) (*response[hubv1.StreamAccepted], error) {
			return s.applyConfig(ctx, in.Node, hubv1.NodeConfig, in.Body)
		})
	rest.Register(a, post(nodePath+"/config/rollback", "roll-back-node-config", "Roll back a node configuration", ""),
		func(ctx context.Context, in *nodeConfigRollback) (*response[hubv1.StreamAccepted], error) {
			return s.declare(ctx, Empty{}, nil, ledger.Mutation{Node: in.Node, Resource: hubv1.NodeConfig, Verb: hubv1.VerbConfigRollback}, s.requireDeclared)
		})
}

func (s *service) applyConfig(ctx context.Context, node, resource string, body hubv1.ConfigReference) (*response[hubv1.StreamAccepted], error) {
	var causes []rest.Cause
	if body.ConfigVersion == "" {
		causes = append(causes, rest.Cause{Field: "config_version", Message: "is required"})
	}
	return s.declare(ctx, body, causes, ledger.Mutation{Node: node, Resource: resource, Verb: hubv1.VerbConfigApply, ConfigVersion: body.ConfigVersion})
}

// requireDeclared keeps routes that take no config version from creating a stream.
func (s *service) requireDeclared(r store.Reader, d *ledger.Mutation) error {
	st, err := s.Ledger.Stream(r, d.Node, d.Resource)
	if err != nil {
		return err
	}
	if st.Spec.Generation() == 0 {
		return &hub.NotFoundError{Kind: "stream", ID: d.Resource}
	}
	return nil
}
