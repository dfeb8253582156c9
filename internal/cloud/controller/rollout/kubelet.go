package rollout

import (
	"context"
	"errors"
	"fmt"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

var errKubeletSilent = errors.New("the kubelet has stopped updating its Node")

// checkNode returns an error unless the Node of m shows the boot and kubelet version that Talos
// reports. Talos's own readiness is not enough: it follows the Node, which keeps the status from the
// previous kubelet for almost a minute. A kubelet that is configured not to register a Node passes.
func (u *Updater) checkNode(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine, observed machineapi.Observation) error {
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	return u.Access.WithNode(ctx, s, cluster.NodeName(m), u.Timing.APIProbeTimeout, func(_ *kubeprobe.Client, node *kubeprobe.Node) error {
		return compareNode(node, observed, cluster.CNIMissing(s.Tenant))
	})
}

// compareNode returns an error unless the status of node comes from the observed boot and kubelet
// version, and is ready. Without a CNI, no Node is expected to be ready.
func compareNode(node *kubeprobe.Node, observed machineapi.Observation, cniMissing bool) error {
	name := node.Metadata.Name
	info := node.Status.NodeInfo
	ready := node.Ready()
	switch {
	case observed.BootID != "" && info.BootID != observed.BootID:
		return fmt.Errorf("the kubelet has not updated Node %s since the reboot", name)
	case talos.DifferentReleases(info.KubeletVersion, observed.KubernetesVersion):
		return fmt.Errorf("kubelet v%s has not updated Node %s, which still shows %s", observed.KubernetesVersion, name, info.KubeletVersion)
	case node.Unreachable():
		return errKubeletSilent
	case ready.Status != "True" && !cniMissing:
		return fmt.Errorf("the Node %s is not ready: %s", name, ready.Message)
	}
	return nil
}
