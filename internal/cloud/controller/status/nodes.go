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

// observeKubernetes probes one API server and lists the Nodes there. They are nil if that fails.
func (c *Reconciler) observeKubernetes(ctx context.Context, target kubeprobe.Target) (kubeprobe.Result, []kubeprobe.Node) {
	ctx, cancel := context.WithTimeout(ctx, c.Timing.APIProbeTimeout)
	defer cancel()
	client, err := kubeprobe.NewClient(target)
	if err != nil {
		return kubeprobe.Result{Message: err.Error()}, nil
	}
	defer client.Close()
	api := client.Probe(ctx, c.Timing.APIProbeTimeout)
	if !api.Available {
		return api, nil
	}
	nodes, err := client.Nodes(ctx)
	if err != nil {
		c.Logger.Debug("cannot list the Nodes", "endpoint", target.Endpoint, "error", err)
		return api, nil
	}
	return api, nodes
}

// otherAPIServer returns a machine whose API server to ask while the tenant's endpoint is down, or nil.
func (v *view) otherAPIServer() *cloud.Machine {
	return cluster.Find(v.ControlPlane(), func(m *cloud.Machine) bool {
		running := m.Status.Connected && (m.Status.Ready || m.Status.NodeUnreachable)
		return running && m.Status.APIServerError == "" && (v.Balanced() || !v.AtEndpoint(m))
	})
}

// boot identifies one boot of one machine.
type boot struct{ machineUID, bootID string }

func bootOf(m *cloud.Machine) boot { return boot{m.UID, m.Status.BootID} }

// unreachableNodes reports whether the Node of each machine is unreachable or has disappeared. It omits
// machines that have not had a Node, because a kubelet need not register one.
func unreachableNodes(machines []*cloud.Machine, nodes []kubeprobe.Node) map[boot]bool {
	unreachable := map[boot]bool{}
	for _, m := range machines {
		if node := kubeprobe.FindNode(nodes, cluster.NodeName(m)); node != nil {
			unreachable[bootOf(m)] = node.Unreachable() || predatesBoot(node, m)
		} else if m.Status.NodeRegistered {
			unreachable[bootOf(m)] = true
		}
	}
	return unreachable
}

// predatesBoot reports whether the Node of a control-plane machine still describes another boot. After a restore
// or a power failure it is Ready, as are its pods, because no controller was running to notice the outage.
func predatesBoot(node *kubeprobe.Node, m *cloud.Machine) bool {
	reported := node.Status.NodeInfo.BootID
	known := reported != "" && m.Status.BootID != ""
	return runsControlPlane(m) && known && reported != m.Status.BootID
}

// lacksCNI reports whether the cluster is waiting for its user to install a CNI. Talos does not say
// why a Node is not ready, so lacksCNI looks at the Nodes. If they are nil, the previous result stands.
func (c *Reconciler) lacksCNI(ctx context.Context, v view, nodes []kubeprobe.Node) bool {
	missing := cluster.CNIMissing(v.Tenant)
	g := v.Group(cluster.GroupOf(v.activeControlPlane()[0]))
	unready := slices.ContainsFunc(v.Machines, func(m *cloud.Machine) bool { return m.Status.Connected && !m.Status.Ready })
	suspected := missing || unready
	if g == nil || !suspected || expectsCilium(v.Tenant) {
		return false
	}
	desired, err := c.Access.Desired(ctx, v.Tenant, v.Patches, g)
	if err != nil {
		return missing
	}
	if desired.CNI != cloud.CNINone {
		return false
	}
	if nodes == nil {
		return missing
	}
	return kubeprobe.LacksCNI(nodes)
}

// expectsCilium reports whether Cilium has been sent to the cluster of t, or is about to be. A Node
// without a network is then a fault.
func expectsCilium(t *cloud.Tenant) bool {
	cilium := t.Status.Addon(cloud.CNICilium)
	// The add-on is reported as progressing while the API server restarts.
	failed := cilium.State == cloudv1.AddonFailed || cluster.CNIMissing(t)
	return t.Spec.Plugins.CNI.Type == cloud.CNICilium && (cilium.Version != "" || !failed)
}

func (v *view) cniCondition() meta.Condition {
	var message string
	if v.probe.lacksCNI {
		message = "Nodes are NotReady because no CNI is installed; install one, or set spec.plugins.cni.type to flannel or cilium"
		if v.Tenant.Spec.Plugins.CNI.Type == cloud.CNICilium {
			message = "Nodes are NotReady because Cilium is not installed; the condition AddonsNotReady gives the cause"
		}
	}
	return cluster.Abnormal(cloudv1.ConditionCNIMissing, "NotInstalled", message, "AsExpected")
}
