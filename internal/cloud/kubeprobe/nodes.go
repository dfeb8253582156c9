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
	Status   struct{ Conditions []NodeCondition }
}

// NodeCondition is one condition of a Node.
type NodeCondition struct{ Type, Status, Message string }

// Ready returns the Ready condition. Its status is Unknown if the kubelet has stopped reporting.
func (n Node) Ready() NodeCondition {
	for _, c := range n.Status.Conditions {
		if c.Type == "Ready" {
			return c
		}
	}
	return NodeCondition{}
}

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
	return !slices.ContainsFunc(nodes, func(n Node) bool { return n.Ready().Status == "True" }) &&
		slices.ContainsFunc(nodes, func(n Node) bool { return strings.Contains(n.Ready().Message, "NetworkPluginNotReady") })
}
