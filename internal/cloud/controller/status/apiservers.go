package status

import (
	"context"
	"slices"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

// apiServerReport is the result of probing the API server on one machine.
type apiServerReport struct {
	machine, bootID string
	kubeprobe.Result
}

// observeAPIServers probes the API server on each control-plane machine, because Talos checks only that
// its container runs. While all of them stay ready, it probes only the next one in turn.
func (c *Reconciler) observeAPIServers(ctx context.Context, v view) []apiServerReport {
	probe := func(m *cloud.Machine) apiServerReport {
		return apiServerReport{m.Name, m.Status.BootID, c.Access.ProbeAPIServer(ctx, m, c.Timing.APIProbeTimeout)}
	}
	machines := cluster.Filter(v.ControlPlane(), runsControlPlane)
	if len(machines) == 0 {
		return nil
	}
	last := v.probe.apiServers
	suspect := func(r apiServerReport) bool {
		m := v.Machine(r.machine)
		return !r.Ready || m == nil || m.Status.BootID != r.bootID
	}
	if len(last) == len(machines) && !slices.ContainsFunc(last, suspect) {
		if next := probe(v.Machine(last[0].machine)); next.Ready {
			return append(slices.Clone(last[1:]), next)
		}
	}
	reports := make([]apiServerReport, len(machines))
	cluster.ForEach(machines, func(i int, m *cloud.Machine) { reports[i] = probe(m) })
	return reports
}

// apiServerError returns why the API server on m does not serve, or "".
func (v *view) apiServerError(m *cloud.Machine) string {
	reports := v.probe.apiServers
	i := slices.IndexFunc(reports, func(r apiServerReport) bool { return r.machine == m.Name && r.bootID == m.Status.BootID })
	if i < 0 {
		return m.Status.APIServerError
	}
	// If no machine responds although the endpoint does, the user has moved or firewalled their port. A
	// tenant without drains may hide even its endpoint from the server.
	anyResponds := slices.ContainsFunc(reports, func(r apiServerReport) bool { return r.Available })
	if !anyResponds && (v.probe.api.Available || v.Tenant.Spec.Drain.Disabled) {
		return ""
	}
	return reports[i].Message
}
