package agentapi

import (
	"context"
	"net/http"

	"k8s.io/apimachinery/pkg/labels"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type configInput struct {
	ID string `path:"id" doc:"The config version, such as cfg-17."`
}
type configOutput struct{ Body agentv1.ConfigContent }

func (s *service) registerConfigs() {
	rest.Register(s.api, rest.Operation{
		Method: http.MethodGet, Path: Prefix + "/config-versions/{id}", ID: "fetch-config-version", Access: rest.View,
		Summary: "Get a config version assigned to the node", Tags: []string{"Config versions"},
	}, s.fetchConfig)
}

// fetchConfig returns 404 for versions that were never assigned to the node.
func (s *service) fetchConfig(ctx context.Context, in *configInput) (*configOutput, error) {
	out := &configOutput{}
	err := s.view(ctx, func(r store.Reader, n *hub.Node) error {
		assigned, err := assignedTo(r, n.Name, in.ID)
		if err != nil {
			return err
		}
		if !assigned {
			return &hub.NotFoundError{Kind: "config version", ID: in.ID}
		}
		c, content, err := s.Ledger.ConfigContent(r, in.ID)
		if err != nil {
			return err
		}
		out.Body = agentv1.ConfigContent{ConfigVersion: c.Name, Engine: c.Spec.Engine, Digest: c.Spec.Digest, Content: content}
		return nil
	})
	return out, err
}

// maxHistory limits how many of a node's operations assignedTo searches.
const maxHistory = 500

// assignedTo reports whether version is or was desired on the node. It ignores observed state,
// which the node controls.
func assignedTo(r store.Reader, node, version string) (bool, error) {
	streams, _, err := hub.Streams.List(r, store.Query{Prefix: hubv1.StreamName(node, "")})
	if err != nil {
		return false, err
	}
	for _, st := range streams {
		if st.Spec.Assigned(version) {
			return true, nil
		}
	}
	// After rejecting a new version, an agent may need to fetch the one it still runs.
	intents, _, err := hub.Operations.List(r, store.Query{
		Selector: labels.SelectorFromValidatedSet(labels.Set{hub.LabelNode: node}), NewestFirst: true, Limit: maxHistory,
	})
	if err != nil {
		return false, err
	}
	for _, i := range intents {
		if i.Status.Desired.ConfigVersion == version {
			return true, nil
		}
	}
	return false, nil
}
