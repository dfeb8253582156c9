package atlastest

import (
	"bytes"
	"net/netip"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
)

// SetUnhealthy makes the host's health checks fail for exactly the backends with these addresses.
func (h *Host) SetUnhealthy(backends ...netip.Addr) {
	defer h.lock()()
	h.unhealthy = backends
}

// syncBalancers takes the load balancers from the last sync, which it decodes only if there are any.
func (h *Host) syncBalancers() {
	h.balancers = nil
	if bytes.Contains(h.lastSync, []byte(`"load_balancers"`)) {
		h.balancers = h.synced().LoadBalancers
	}
}

// activeInstance is the result of a load balancer's last election.
type activeInstance struct {
	host *Host
	term uint64
}

// balancerReports makes h the active host of each of its load balancers that has none.
func (h *Host) balancerReports() (reports []metalv1.LoadBalancerReport) {
	for _, lb := range h.balancers {
		active := h.region.elected[lb.ID]
		isSame := func(other metalv1.LoadBalancer) bool { return other.ID == lb.ID }
		if active.host == nil || active.host.down || !slices.ContainsFunc(active.host.balancers, isSame) {
			active = activeInstance{h, active.term + 1}
			h.region.elected[lb.ID] = active
		}
		report := metalv1.LoadBalancerReport{ID: lb.ID, Revision: lb.Revision, Active: active.host == h, Term: active.term}
		if slices.Contains(h.occupied, lb.Address) {
			report.Active = false
			report.Error = &metalv1.Fault{Code: metalv1.CodeConflict, Reason: metalv1.ReasonAddressInUse, Message: "the address is in use"}
		}
		for _, port := range lb.Ports {
			for _, backend := range lb.Backends {
				if slices.Contains(h.unhealthy, backend) {
					report.FailedChecks = append(report.FailedChecks, metalv1.FailedCheck{Protocol: port.Protocol, Port: port.Port, Backend: backend, Message: "no response"})
				}
			}
		}
		reports = append(reports, report)
	}
	return reports
}
