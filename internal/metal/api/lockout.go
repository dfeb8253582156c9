package api

import (
	"context"
	"net"
	"net/http"
	"net/netip"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/metal/network"
)

// The server may run in one of the VMs that it manages. If it cut that VM off from the VM's host, it could never
// undo that. Only the host can tell which VM that is, because the server may be in a container or behind NAT.

// refuseIfCaller returns an error if the request in ctx comes from the guest of the given VM. remedy tells the
// operator what to do instead.
func (s *Server) refuseIfCaller(ctx context.Context, id, remedy string) error {
	r, err := s.VMs.Get(ctx, id)
	if err != nil {
		return err
	}
	// The host sees a guest's mesh address only if it has not claimed a public one for it.
	source := r.Status.Checkpoint.PublicIPv4
	if !source.IsValid() {
		source = r.Spec.Network.MeshIPv4
	}
	canCall := r.Status.State == metalv1.StateRunning && r.Spec.Network.ManagementAccess
	if !canCall || !source.IsValid() || source != rest.ClientAddr(rest.Request(ctx)) {
		return nil
	}
	return &rest.Problem{
		Status: http.StatusBadRequest, Reason: metalv1.CodeInvalidRequest,
		Message: "the server connects to this host from this VM, and would lock itself out; " + remedy,
	}
}

// checkNetworkKeepsCaller is like refuseIfCaller, but allows a network from which the guest can still call this API.
func (s *Server) checkNetworkKeepsCaller(ctx context.Context, id string, n metalv1.NetworkSpec) error {
	local, isTCP := ctx.Value(http.LocalAddrContextKey).(*net.TCPAddr)
	switch {
	case !n.ManagementAccess:
		return s.refuseIfCaller(ctx, id, "set spec.managementAccess again")
	case n.Egress != metalv1.EgressUplink:
		return s.refuseIfCaller(ctx, id, "set spec.network.egress to uplink again")
	case isTCP && !allowsEgress(n.Firewall, local.AddrPort()):
		return s.refuseIfCaller(ctx, id, "allow egress to TCP "+local.String()+" in spec.network.firewall")
	}
	return nil
}

// allowsEgress reports whether f lets a guest open a TCP connection to target.
func allowsEgress(f metalv1.Firewall, target netip.AddrPort) bool {
	return !f.Enabled || slices.ContainsFunc(f.Egress, func(rule metalv1.FirewallRule) bool {
		ports, err := network.ParsePorts(rule.Ports)
		inRange := err == nil && ports.First <= target.Port() && target.Port() <= ports.Last
		matchesPort := rule.Ports == "" || inRange
		matchesProtocol := rule.Protocol == "any" || rule.Protocol == "tcp"
		matchesAddress := slices.ContainsFunc(rule.Prefixes, func(p netip.Prefix) bool { return p.Contains(target.Addr().Unmap()) })
		return matchesProtocol && matchesPort && matchesAddress
	})
}
