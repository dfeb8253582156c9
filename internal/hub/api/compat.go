package api

import (
	"cmp"
	"context"
	"net/http"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// The Hub specification requires these routes, which it calls legacy. They create the same intents
// and responses as the canonical ones.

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
	legacyNodeConfigApply struct {
		NodePath
		ConditionalHeaders
		Body NodeConfiguration
	}
	legacyNodeConfigRollback struct {
		NodePath
		Version string `path:"config_version" doc:"The config version to return to."`
		ConditionalHeaders
		Body *Empty
	}
)

// NodeConfiguration is a node configuration, given either as a config version or as content.
type NodeConfiguration struct {
	ConfigVersion string `json:"config_version,omitempty" doc:"The config version to apply."`
	Content       string `json:"content,omitempty" doc:"The configuration to publish and apply, instead of config_version."`
	Format        string `json:"format,omitempty" doc:"Format of the content: yaml (the default) or json."`
}

func (s *service) registerCompat(a *rest.API) {
	tag := routeGroup("Streams")
	post := func(path, id, summary, description string) rest.Operation {
		return tag.write(http.MethodPost, path, id, http.StatusAccepted, summary, description)
	}
	const legacy = "Compatibility route. It creates the same operation as the canonical route."
	rest.Register(a, post(streamPath+"/restart", "legacy-restart-stream", "Restart a stream", legacy), s.restartStream)
	rest.Register(a, post(streamPath+"/start", "start-stream", "Start a stream", legacy),
		func(ctx context.Context, in *streamAction) (*response[hubv1.StreamAccepted], error) {
			m := ledger.Mutation{Node: in.Node, Resource: in.Stream, Verb: hubv1.VerbSetState, State: hubv1.StateRunning}
			return s.declare(ctx, Empty{}, nil, m, s.requireDeclared)
		})
	rest.Register(a, post(streamPath+"/stop", "stop-stream", "Stop a stream", legacy),
		func(ctx context.Context, in *streamAction) (*response[hubv1.StreamAccepted], error) {
			m := ledger.Mutation{Node: in.Node, Resource: in.Stream, Verb: hubv1.VerbSetState, State: hubv1.StateStopped}
			return s.declare(ctx, Empty{}, nil, m, s.requireDeclared)
		})
	rest.Register(a, post(streamPath+"/config/apply", "apply-stream-config", "Apply a config version to a stream",
		"Creates and starts the stream if it does not exist. A stopped stream stays stopped."),
		func(ctx context.Context, in *streamConfigApply) (*response[hubv1.StreamAccepted], error) {
			return s.applyConfig(ctx, in.Node, in.Stream, in.Body)
		})
	rest.Register(a, post(streamPath+"/config/rollback", "roll-back-stream-config", "Roll a stream back to its last healthy config version", ""),
		func(ctx context.Context, in *streamAction) (*response[hubv1.StreamAccepted], error) {
			m := ledger.Mutation{Node: in.Node, Resource: in.Stream, Verb: hubv1.VerbConfigRollback}
			return s.declare(ctx, Empty{}, nil, m, s.requireDeclared)
		})

	tag = "Nodes"
	rest.Register(a, post(nodePath+"/config/apply", "apply-node-config", "Apply a node configuration",
		"The config version must use the node engine. It is tracked as the node's __configuration__ resource."),
		func(ctx context.Context, in *nodeConfigApply) (*response[hubv1.StreamAccepted], error) {
			return s.applyConfig(ctx, in.Node, hubv1.NodeConfig, in.Body)
		})
	rest.Register(a, post(nodePath+"/config/rollback", "roll-back-node-config", "Roll back a node configuration", ""),
		func(ctx context.Context, in *nodeConfigRollback) (*response[hubv1.StreamAccepted], error) {
			m := ledger.Mutation{Node: in.Node, Resource: hubv1.NodeConfig, Verb: hubv1.VerbConfigRollback}
			return s.declare(ctx, Empty{}, nil, m, s.requireDeclared)
		})
	apply := post(nodePath+"/configuration/apply", "legacy-apply-node-config", "Publish and apply a node configuration", legacy)
	apply.MaxBody = maxConfigBody
	rest.Register(a, apply, s.applyNodeConfiguration)
	rest.Register(a, post(nodePath+"/configuration/rollback/{config_version}", "legacy-roll-back-node-config",
		"Roll a node configuration back to a given version", legacy),
		func(ctx context.Context, in *legacyNodeConfigRollback) (*response[hubv1.StreamAccepted], error) {
			m := ledger.Mutation{Node: in.Node, Resource: hubv1.NodeConfig, Verb: hubv1.VerbConfigRollback, ConfigVersion: in.Version}
			return s.declare(ctx, Empty{}, nil, m, s.requireDeclared)
		})
}

// applyNodeConfiguration publishes the content, if any, in the same transaction as the intent.
func (s *service) applyNodeConfiguration(ctx context.Context, in *legacyNodeConfigApply) (*response[hubv1.StreamAccepted], error) {
	b := in.Body
	m, err := s.begin(ctx, b)
	if err != nil {
		return nil, err
	}
	causes := validateEnum("format", cmp.Or(b.Format, "yaml"), []string{"yaml", "json"})
	if (b.ConfigVersion == "") == (b.Content == "") {
		causes = append(causes, rest.Cause{Field: "content", Message: "or config_version is required, but not both"})
	}
	if err := problem.Invalid(causes...); err != nil {
		return nil, err
	}
	d := ledger.Mutation{Node: in.Node, Resource: hubv1.NodeConfig, Verb: hubv1.VerbConfigApply, ConfigVersion: b.ConfigVersion}
	if b.Content == "" {
		return m.commitIntent(ctx, d)
	}
	if _, err := ValidateConfig(ctx, s.Linter, &hubv1.ConfigContent{Engine: hubv1.EngineNode, Content: b.Content}); err != nil {
		return nil, err
	}
	return m.commitIntent(ctx, d, func(tx store.Tx, d *ledger.Mutation) error {
		c, _, err := s.Ledger.PublishConfig(tx, hubv1.EngineNode, b.Content, "", d.Principal)
		if err == nil {
			d.ConfigVersion = c.Name
		}
		return err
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
func (s *service) requireDeclared(tx store.Tx, d *ledger.Mutation) error {
	st, err := s.Ledger.Stream(tx, d.Node, d.Resource)
	if err != nil {
		return err
	}
	if st.Spec.Generation() == 0 {
		return &hub.NotFoundError{Kind: "stream", ID: d.Resource}
	}
	return nil
}
