package client

import (
	"context"
	"net/http"
	"net/url"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

func nodePath(node string) string { return api + "/nodes/" + url.PathEscape(node) }

// Nodes lists all nodes, sorted by name.
func (h Hub) Nodes(ctx context.Context) ([]hubv1.Node, error) {
	return pages(ctx, h, api+"/nodes", params{}, 0, func(n hubv1.Node) string { return n.NodeID })
}

// Node returns a node.
func (h Hub) Node(ctx context.Context, node string) (*hubv1.Node, error) {
	return fetch[hubv1.Node](ctx, h.c, nodePath(node), nil)
}

// RegisterNode creates a node and returns its single-use enrollment token.
func (h Hub) RegisterNode(ctx context.Context, in hubv1.NodeRegistration, o MutationOptions) (*hubv1.NodeEnrollment, error) {
	return mutate[hubv1.NodeEnrollment](ctx, h, http.MethodPost, api+"/nodes", in, o)
}

// LabelNode sets labels of a node and removes those whose value is nil.
func (h Hub) LabelNode(ctx context.Context, node string, labels map[string]*string, o MutationOptions) (*hubv1.Node, error) {
	return h.PatchNode(ctx, node, hubv1.NodePatch{Labels: labels}, o)
}

// AnnotateNode sets annotations of a node and removes those whose value is nil.
func (h Hub) AnnotateNode(ctx context.Context, node string, annotations map[string]*string, o MutationOptions) (*hubv1.Node, error) {
	return h.PatchNode(ctx, node, hubv1.NodePatch{Annotations: annotations}, o)
}

// PatchNode changes the fields that are set in patch, for example to drain a node.
func (h Hub) PatchNode(ctx context.Context, node string, patch hubv1.NodePatch, o MutationOptions) (*hubv1.Node, error) {
	return mutate[hubv1.Node](ctx, h, http.MethodPatch, nodePath(node), patch, o)
}

// RenewEnrollment issues a new enrollment token for an existing node. Using it revokes the previous
// agent's credentials. A ttl of 0 selects the server's default.
func (h Hub) RenewEnrollment(ctx context.Context, node string, ttl time.Duration, o MutationOptions) (*hubv1.NodeEnrollment, error) {
	body := hubv1.EnrollmentRequest{EnrollmentTTLSeconds: int(ttl.Seconds())}
	return mutate[hubv1.NodeEnrollment](ctx, h, http.MethodPost, nodePath(node)+"/enrollment", body, o)
}

// DeleteNode deletes a node once its streams have stopped. With force, it deletes the node
// immediately, and the agent stops the streams when it next connects.
func (h Hub) DeleteNode(ctx context.Context, node string, force bool, o MutationOptions) (*hubv1.NodeDeletion, error) {
	r := request{Method: http.MethodDelete, Path: nodePath(node), Header: o.header()}
	if force {
		r.Query = params{"force": "true"}
	}
	return call[hubv1.NodeDeletion](ctx, h.c, r)
}

// ApplyNodeConfig sets a node's configuration. The config version must use the node engine.
func (h Hub) ApplyNodeConfig(ctx context.Context, node, version string, o MutationOptions) (*hubv1.StreamAccepted, error) {
	return mutate[hubv1.StreamAccepted](ctx, h, http.MethodPost, nodePath(node)+"/config/apply", hubv1.ConfigReference{ConfigVersion: version}, o)
}

// RollbackNodeConfig reverts a node to its previously converged configuration.
func (h Hub) RollbackNodeConfig(ctx context.Context, node string, o MutationOptions) (*hubv1.StreamAccepted, error) {
	return mutate[hubv1.StreamAccepted](ctx, h, http.MethodPost, nodePath(node)+"/config/rollback", nil, o)
}
