package removal

import (
	"context"
	"net"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

// deleteNode deletes the Kubernetes Node of a removed machine. A failure is only logged, because
// the removal may be what repairs the Kubernetes API.
func (r *Remover) deleteNode(ctx context.Context, s *cluster.Snapshot, entry apply.Removal) {
	reused := slices.ContainsFunc(s.Machines, func(m *cloud.Machine) bool { return s.Retained(m) && cluster.NodeName(m) == entry.Node })
	if entry.Node == "" || reused || !s.Record.Bootstrapped || s.Tenant.Deleting() || clusterEnds(s) {
		return
	}
	// The endpoint may lead to the removed machine.
	endpoints := []string{cloud.EndpointOf(s.Tenant)}
	for _, m := range s.ControlPlane() {
		if a, err := cloudv1.ParseMachineAddress(m.Spec.ManagementAddress); err == nil && m.Status.Ready && s.Retained(m) {
			endpoints = append(endpoints, "https://"+net.JoinHostPort(a.Host, "6443"))
		}
	}
	creds, err := r.Access.Credentials(ctx, s.Tenant.Name)
	if err == nil {
		for _, endpoint := range endpoints {
			creds.Kubernetes.Endpoint = endpoint
			if err = kubeprobe.DeleteNode(ctx, creds.Kubernetes, entry.Node, r.Timing.APIProbeTimeout); err == nil {
				return
			}
		}
	}
	r.Logger.WarnContext(ctx, "failed to delete the Node of a removed machine; use kubectl delete node", "tenant", s.Tenant.Name, "node", entry.Node, "error", err)
}
