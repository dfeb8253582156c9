package api

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/api/validate/content"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type (
	nodeList struct {
		rest.NumberedPage
	}
	nodeCreate struct {
		MutationHeaders
		Body hubv1.NodeRegistration
	}
	nodePatch struct {
		NodePath
		MutationHeaders
		Body hubv1.NodePatch
	}
	nodeDelete struct {
		NodePath
		MutationHeaders
		Force bool `query:"force" doc:"Delete the node immediately, without waiting for it. Its agent stops the streams when it next connects. Requires the admin role."`
	}
	enrollmentCreate struct {
		NodePath
		MutationHeaders
		Body *hubv1.EnrollmentRequest
	}
	nodeOutput struct{ Body hubv1.Node }
)

func (s *service) registerNodes(a *rest.API) {
	tag := routeGroup("Nodes")
	rest.Register(a, tag.get(nodesPath, "list-nodes", "List nodes, sorted by name"), s.listNodes)
	rest.Register(a, tag.write(http.MethodPost, nodesPath, "register-node", http.StatusCreated, "Register a node",
		"The response contains the agent's enrollment token, which cannot be retrieved later."), s.registerNode)
	rest.Register(a, tag.get(nodePath, "get-node", "Get a node"), s.getNode)
	rest.Register(a, tag.write(http.MethodPatch, nodePath, "label-node", http.StatusOK, "Label, annotate, cordon or drain a node",
		"Rollouts select nodes by their labels."), s.labelNode)
	rest.Register(a, tag.write(http.MethodDelete, nodePath, "delete-node", http.StatusAccepted, "Delete a node",
		"Stops the node's streams and deletes the node once its agent reports them absent. "+
			"A node that never enrolled or has no streams is deleted immediately. "+
			"Buffered messages and dead letters prevent the deletion, unless it is forced."), s.deleteNode)
	rest.Register(a, tag.write(http.MethodPost, nodePath+"/enrollment", "renew-enrollment", http.StatusCreated, "Create a new enrollment token",
		"The current agent stays enrolled until the token is used."), s.renewEnrollment)
}

func (s *service) listNodes(ctx context.Context, in *nodeList) (*page[hubv1.Node], error) {
	return listPage(ctx, s.Store, hub.Nodes, store.Query{}, in.NumberedPage, s.renderNode)
}

func (s *service) getNode(ctx context.Context, in *NodePath) (*nodeOutput, error) {
	out := &nodeOutput{}
	err := s.Store.View(ctx, func(r store.Reader) error {
		n, err := s.Ledger.Node(r, in.Node)
		if err != nil {
			return err
		}
		out.Body, err = s.renderNode(r, n)
		if err == nil && s.Values != nil {
			out.Body.Values, err = s.Values(r, n)
		}
		return err
	})
	return out, err
}

// renderNode returns the wire form of a node, including stream counts and its last heartbeat.
func (s *service) renderNode(r store.Reader, n *hub.Node) (hubv1.Node, error) {
	counts, err := countStreams(r, n.Name)
	if err != nil {
		return hubv1.Node{}, err
	}
	w := wireNode(n, counts, s.Version)
	if at, ok := s.Live.LastReport(n.Name); ok {
		w.LastReportAt = new(at.UTC())
	}
	return w, nil
}

func (s *service) registerNode(ctx context.Context, in *nodeCreate) (*response[hubv1.NodeEnrollment], error) {
	m, err := s.begin(ctx, in.Body)
	if err != nil {
		return nil, err
	}
	ttl, causes := enrollmentTTL(in.Body.EnrollmentTTLSeconds)
	if err := hubv1.ValidateID(in.Body.NodeID); err != nil {
		causes = append(causes, rest.Cause{Field: "node_id", Message: err.Error()})
	}
	causes = append(causes, validateLabels(in.Body.Labels)...)
	if err := problem.Invalid(causes...); err != nil {
		return nil, err
	}
	token, enrollment := s.Ledger.NewEnrollment(ttl)
	return commit(ctx, m, http.StatusCreated, func(tx store.Tx) (*change[hubv1.NodeEnrollment], error) {
		n, err := s.Ledger.RegisterNode(tx, in.Body.NodeID, in.Body.Labels, enrollment)
		if err != nil {
			return nil, err
		}
		return s.enrollmentChange(tx, n, token)
	})
}

func (s *service) renewEnrollment(ctx context.Context, in *enrollmentCreate) (*response[hubv1.NodeEnrollment], error) {
	req := cmp.Or(in.Body, &hubv1.EnrollmentRequest{})
	m, err := s.begin(ctx, req)
	if err != nil {
		return nil, err
	}
	ttl, causes := enrollmentTTL(req.EnrollmentTTLSeconds)
	if err := problem.Invalid(causes...); err != nil {
		return nil, err
	}
	token, enrollment := s.Ledger.NewEnrollment(ttl)
	return commit(ctx, m, http.StatusCreated, func(tx store.Tx) (*change[hubv1.NodeEnrollment], error) {
		n, err := s.Ledger.RenewEnrollment(tx, in.Node, enrollment)
		if err != nil {
			return nil, err
		}
		return s.enrollmentChange(tx, n, token)
	})
}

func (s *service) enrollmentChange(tx store.Tx, n *hub.Node, token string) (*change[hubv1.NodeEnrollment], error) {
	w, err := s.renderNode(tx, n)
	if err != nil {
		return nil, err
	}
	expires := n.Status.Enrollment.ExpiresAt
	warning, err := s.replacementWarning(tx, n.Name)
	if err != nil {
		return nil, err
	}
	detail := map[string]any{"token_expires_at": expires}
	if warning != "" {
		detail["warning"] = warning
	}
	return &change[hubv1.NodeEnrollment]{
		body:     hubv1.NodeEnrollment{Node: w, EnrollmentToken: token, TokenExpiresAt: expires, Warning: warning},
		location: nodesPath + "/" + n.Name,
		kind:     kindNode, name: n.Name, uid: n.UID, detail: detail,
	}, nil
}

func (s *service) labelNode(ctx context.Context, in *nodePatch) (*response[hubv1.Node], error) {
	m, err := s.begin(ctx, in.Body)
	if err != nil {
		return nil, err
	}
	return commit(ctx, m, http.StatusOK, func(tx store.Tx) (*change[hubv1.Node], error) {
		n, err := s.patchNode(tx, in.Node, in.Body)
		if err != nil {
			return nil, err
		}
		w, err := s.renderNode(tx, n)
		detail := map[string]any{"labels": w.Labels}
		if in.Body.Unschedulable != nil || in.Body.Drain != nil {
			detail["unschedulable"], detail["drain"] = n.Spec.Unschedulable, n.Spec.Drain
		}
		if len(in.Body.Annotations) > 0 {
			detail["protected"] = meta.Protected(n.Annotations)
		}
		return &change[hubv1.Node]{body: w, kind: kindNode, name: n.Name, uid: n.UID, detail: detail}, err
	})
}

func (s *service) patchNode(tx store.Tx, name string, patch hubv1.NodePatch) (*hub.Node, error) {
	n, err := s.Ledger.Node(tx, name)
	if err != nil {
		return nil, err
	}
	if n.Labels == nil {
		n.Labels = map[string]string{}
	}
	for key, value := range patch.Labels {
		if value != nil {
			n.Labels[key] = *value
			continue
		}
		delete(n.Labels, key)
		delete(n.Status.AgentLabels, key)
	}
	if err := problem.Invalid(validateLabels(n.Labels)...); err != nil {
		return nil, err
	}
	if err := annotate(&n.Metadata, patch.Annotations, n.Deleting()); err != nil {
		return nil, err
	}
	n.Spec.Unschedulable = *cmp.Or(patch.Unschedulable, &n.Spec.Unschedulable)
	n.Spec.Drain = *cmp.Or(patch.Drain, &n.Spec.Drain)
	return n, hub.Nodes.Update(tx, n)
}

// validateLabels applies the Kubernetes label rules.
func validateLabels(labels map[string]string) (causes []rest.Cause) {
	if len(labels) > hub.MaxNodeLabels {
		return []rest.Cause{{Field: "labels", Message: fmt.Sprintf("must have at most %d items", hub.MaxNodeLabels)}}
	}
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		for _, message := range append(content.IsLabelKey(key), content.IsLabelValue(labels[key])...) {
			causes = append(causes, rest.Cause{Field: "labels[" + key + "]", Message: message})
		}
	}
	return causes
}

func enrollmentTTL(seconds int) (time.Duration, []rest.Cause) {
	limit := int(hub.MaxEnrollmentTTL / time.Second)
	if seconds < 0 || seconds > limit {
		message := fmt.Sprintf("must be between 1 and %d (one week); the default is %.0f", limit, hub.EnrollmentTTL.Seconds())
		return 0, []rest.Cause{{Field: "enrollment_ttl_seconds", Message: message}}
	}
	return time.Duration(seconds) * time.Second, nil
}

func (s *service) deleteNode(ctx context.Context, in *nodeDelete) (*response[hubv1.NodeDeletion], error) {
	m, err := s.begin(ctx, nil)
	if err != nil {
		return nil, err
	}
	if in.Force && !m.caller.Admin {
		return nil, rest.InsufficientRole("forced deletion requires the admin role")
	}
	return commit(ctx, m, http.StatusAccepted, func(tx store.Tx) (*change[hubv1.NodeDeletion], error) {
		return s.removeNode(tx, ledger.Deletion{Node: in.Node, Force: in.Force, Principal: m.caller.User, CorrelationID: rest.RequestID(ctx)})
	})
}

// removeNode deletes a node, unless that is refused.
func (s *service) removeNode(tx store.Tx, d ledger.Deletion) (*change[hubv1.NodeDeletion], error) {
	n, err := s.Ledger.Node(tx, d.Node)
	if err != nil {
		return nil, err
	}
	if err := ledger.CheckProtection(tx, n); err != nil {
		return nil, err
	}
	if s.CheckNodeOwner != nil && !d.Force && !n.Deleting() {
		if err := s.CheckNodeOwner(tx, d.Node); err != nil {
			return nil, err
		}
	}
	if !d.Force && !n.Deleting() {
		if err := s.checkNoBacklog(tx, d.Node); err != nil {
			return nil, err
		}
	}
	gone, err := s.Ledger.DeleteNode(tx, d)
	if err != nil {
		return nil, err
	}
	return &change[hubv1.NodeDeletion]{
		body: hubv1.NodeDeletion{NodeID: d.Node, Deleted: gone},
		kind: kindNode, name: d.Node, uid: n.UID, detail: map[string]bool{"force": d.Force, "deleted": gone},
	}, nil
}
