package cloudprovider

import (
	"context"

	corev1 "k8s.io/api/core/v1"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// Nodes accesses a tenant's Nodes.
var Nodes = Resource[corev1.Node]{APIVersion: "v1", Kind: "Node", Plural: "nodes"}

// Topology returns the controller that labels each Node with the current host of its VM.
func Topology() Controller {
	return Controller{Condition: cloudv1.ConditionTopologyDegraded, Sync: labelNodes}
}

func labelNodes(ctx context.Context, p *Pass) error {
	nodes, err := Nodes.List(ctx, p)
	if err != nil {
		return err
	}
	return ForEach(ctx, nodes, func(ctx context.Context, node *corev1.Node) error {
		vm := p.VMOf(node.Name)
		if vm == nil || vm.Status.Host == node.Labels[cloudv1.NodeLabelHost] {
			return nil
		}
		labels := Fields{cloudv1.NodeLabelHost: vm.Status.Host}
		return Nodes.Patch(ctx, p, node, Fields{"metadata": Fields{"labels": labels}})
	})
}
