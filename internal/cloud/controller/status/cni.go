package status

import (
	"context"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

// lacksCNI reports whether the cluster is waiting for its user to install a CNI. Talos does not say
// why a Node is not ready, so lacksCNI asks Kubernetes. If that fails, the previous result stands.
func (c *Reconciler) lacksCNI(ctx context.Context, v view, target kubeprobe.Target) bool {
	missing := cluster.CNIMissing(v.Tenant)
	g := v.Group(cluster.GroupOf(v.activeControlPlane()[0]))
	unready := slices.ContainsFunc(v.Machines, func(m *cloud.Machine) bool { return m.Status.Connected && !m.Status.Ready })
	suspected := missing || unready
	if g == nil || !suspected || v.Tenant.Spec.Plugins.CNI.Type == cloud.CNICilium {
		return false
	}
	desired, err := c.Access.Desired(ctx, v.Tenant, v.Patches, g)
	if err != nil {
		return missing
	}
	if desired.CNI != cloud.CNINone {
		return false
	}
	client, err := kubeprobe.NewClient(target)
	if err != nil {
		return missing
	}
	defer client.Close()
	nodes, err := client.Nodes(ctx)
	if err != nil {
		return missing
	}
	return kubeprobe.LacksCNI(nodes)
}

func (v *view) cniCondition() meta.Condition {
	var message string
	if v.probe.lacksCNI {
		message = "Nodes are NotReady because no CNI is installed; install one, or set spec.plugins.cni.type to flannel or cilium"
	}
	return cluster.Abnormal(cloudv1.ConditionCNIMissing, "NotInstalled", message, "AsExpected")
}
