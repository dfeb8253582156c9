package kubeprobe

import (
	"context"
	"net/http"
	"net/url"
	"slices"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// Node holds the fields of a Kubernetes Node that the controllers use.
type Node struct {
	Metadata metav1.ObjectMeta
	Spec     struct{ Unschedulable bool }
	Status   struct {
		Conditions []NodeCondition
		Addresses  []struct{ Type, Address string }
		NodeInfo   struct{ OSImage, KubeletVersion, BootID string }
	}
}

// NodeCondition is one condition of a Node.
type NodeCondition struct{ Type, Status, Message string }

// Ready returns the Ready condition.
func (n Node) Ready() NodeCondition {
	for _, c := range n.Status.Conditions {
		if c.Type == "Ready" {
			return c
		}
	}
	return NodeCondition{}
}

// Unreachable reports whether Kubernetes has noticed that the kubelet has stopped reporting.
func (n Node) Unreachable() bool { return n.Ready().Status == "Unknown" }

func nodePath(name string) string { return "/api/v1/nodes/" + url.PathEscape(name) }

// Nodes returns all Nodes.
func (c *Client) Nodes(ctx context.Context) ([]Node, error) {
	var list struct{ Items []Node }
	err := c.get(ctx, "/api/v1/nodes", &list)
	return list.Items, err
}

// DeleteNode deletes a Node if it exists.
func (c *Client) DeleteNode(ctx context.Context, name string) error {
	return ignoreNotFound(c.do(ctx, http.MethodDelete, nodePath(name), "", nil, nil))
}

// LacksCNI reports whether no Node is ready, and a kubelet says that it has no network plugin.
func LacksCNI(nodes []Node) bool {
	ready := func(n Node) bool { return n.Ready().Status == "True" }
	lacksPlugin := func(n Node) bool { return strings.Contains(n.Ready().Message, "NetworkPluginNotReady") }
	return !slices.ContainsFunc(nodes, ready) && slices.ContainsFunc(nodes, lacksPlugin)
}

// annotationCordoned marks a Node that [Client.Cordon] made unschedulable.
const annotationCordoned = "rezuscloud.io/cordoned"

// FindNode returns the Node of a host, or nil if there is none. If no Node has exactly that name, it looks
// for a single one whose name is hostname followed by a domain.
func FindNode(nodes []Node, hostname string) *Node {
	var qualified []*Node
	for i := range nodes {
		switch name := nodes[i].Metadata.Name; {
		case name == hostname:
			return &nodes[i]
		case AddsDomain(name, hostname):
			qualified = append(qualified, &nodes[i])
		}
	}
	if len(qualified) != 1 {
		return nil
	}
	return qualified[0]
}

// AddsDomain reports whether the name of a Node is hostname followed by a domain.
func AddsDomain(node, hostname string) bool { return strings.HasPrefix(node, hostname+".") }

// Node reads the Node that [FindNode] would return.
func (c *Client) Node(ctx context.Context, hostname string) (*Node, error) {
	n := new(Node)
	if err := c.get(ctx, nodePath(hostname), n); Code(err) != http.StatusNotFound {
		return n, err
	}
	nodes, err := c.Nodes(ctx)
	if err != nil {
		return nil, err
	}
	return FindNode(nodes, hostname), nil
}

// Cordon makes n unschedulable, unless it already is. It fails if n has changed since it was read.
func (c *Client) Cordon(ctx context.Context, n *Node) error {
	if n.Spec.Unschedulable {
		return nil
	}
	return c.patchCordon(ctx, n, true, "true")
}

// Uncordon reverts Cordon. It leaves alone a Node that someone else cordoned.
func (c *Client) Uncordon(ctx context.Context, n *Node) error {
	if _, ours := n.Metadata.Annotations[annotationCordoned]; !ours {
		return nil
	}
	return c.patchCordon(ctx, n, nil, nil)
}

// patchCordon sets spec.unschedulable and the cordon annotation. A nil value removes the field.
func (c *Client) patchCordon(ctx context.Context, n *Node, unschedulable, annotation any) error {
	return c.do(ctx, http.MethodPatch, nodePath(n.Metadata.Name), "application/merge-patch+json", map[string]any{
		"metadata": map[string]any{"resourceVersion": n.Metadata.ResourceVersion, "annotations": map[string]any{annotationCordoned: annotation}},
		"spec":     map[string]any{"unschedulable": unschedulable},
	}, nil)
}
