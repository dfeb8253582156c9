package api

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

// The server may run in one of the VMs that it manages. If it cut that VM off from the VM's host, it could never
// undo that. Only the host can tell which VM that is, because the server may be in a container or behind NAT.

// Origins attributes source addresses to guests. See linux.Network for the contract.
type Origins interface {
	LinkAddresses(slot int) []netip.Addr
	IsBehindPort(slot int, source netip.Addr) (bool, error)
}

// origin is where a request comes from, with respect to one VM.
type origin int

const (
	elsewhere origin = iota
	routedNIC
	bridgedNIC
)

// originOf returns a VM, and the interface through which its guest has sent the request in ctx, if it has. It does not
// use the addresses that guest agents report, or any guest could claim the server's and so never be stopped.
func (s *Server) originOf(ctx context.Context, id string) (*vm.Record, origin, error) {
	r, err := s.VMs.Get(ctx, id)
	if err != nil {
		return nil, elsewhere, err
	}
	source := rest.ClientAddr(rest.Request(ctx))
	if r.Status.State != metalv1.StateRunning || !source.IsValid() {
		return r, elsewhere, nil
	}
	n := &r.Spec.Network
	routed := append(s.Origins.LinkAddresses(r.Spec.Slot), r.Status.Checkpoint.PublicIPv4, n.MeshIPv4, n.MeshIPv6)
	if n.ManagementAccess && slices.Contains(routed, source) {
		return r, routedNIC, nil
	}
	if len(vm.DevicesOf(r).BridgedNICs) == 0 {
		return r, elsewhere, nil
	}
	switch bridged, err := s.Origins.IsBehindPort(r.Spec.Slot, source); {
	case err != nil:
		return nil, elsewhere, fmt.Errorf("check whether %s is an address of VM %s: %w", source, id, err)
	case bridged:
		return r, bridgedNIC, nil
	}
	return r, elsewhere, nil
}

// lockoutError refuses a request from a guest. remedy tells the operator what to do instead.
func lockoutError(remedy string) error {
	return &rest.Problem{
		Status: http.StatusBadRequest, Reason: metalv1.CodeInvalidRequest,
		Message: "the server connects to this host from this VM, and could lock itself out; " + remedy,
	}
}

// refuseIfCaller returns a [lockoutError] if the request in ctx comes from the guest of the given VM.
func (s *Server) refuseIfCaller(ctx context.Context, id, remedy string) error {
	if _, from, err := s.originOf(ctx, id); err != nil || from == elsewhere {
		return err
	}
	return lockoutError(remedy)
}

// checkNetworkKeepsCaller is like refuseIfCaller, but allows a network from which the guest can still call this API.
func (s *Server) checkNetworkKeepsCaller(ctx context.Context, id string, n metalv1.NetworkSpec) error {
	if _, from, err := s.originOf(ctx, id); err != nil || from != routedNIC {
		return err
	}
	local, isTCP := ctx.Value(http.LocalAddrContextKey).(*net.TCPAddr)
	switch {
	case !n.ManagementAccess:
		return lockoutError("set spec.managementAccess again")
	case n.Egress != metalv1.EgressUplink:
		return lockoutError("set spec.network.egress to uplink again")
	case isTCP && !allowsEgress(n.Firewall, local.AddrPort()):
		return lockoutError("allow egress to TCP " + local.String() + " in spec.network.firewall")
	}
	return nil
}

const revertDevices = "revert the change to spec.hardware, the number of spec.cdroms, or spec.nics " +
	"(status.releasingNICs has the former MAC addresses), or move the server to another machine"

// checkDevicesKeepCaller is like refuseIfCaller, but allows the devices that the guest is running with. The host
// cannot tell whether it would boot and find its network with others.
func (s *Server) checkDevicesKeepCaller(ctx context.Context, id string, devices metalv1.Devices) error {
	r, from, err := s.originOf(ctx, id)
	if err != nil || from == elsewhere || vm.HasDevices(r, devices) {
		return err
	}
	return lockoutError(revertDevices)
}

// checkVolumesKeepCaller is like refuseIfCaller, but allows volumes that omit none that the guest may have mounted.
// Waiting for the unmount is not enough, because the next start would complete the detach.
func (s *Server) checkVolumesKeepCaller(ctx context.Context, id string, volumes []metalv1.VolumeAttachment) error {
	r, from, err := s.originOf(ctx, id)
	if err != nil || from == elsewhere {
		return err
	}
	for _, a := range r.Spec.WantedVolumes() {
		_, plugged := r.Status.Checkpoint.VolumeMiB[a.ID]
		detaches := plugged && !slices.Contains(volumes, a.VolumeAttachment)
		if detaches && !s.IsUnmounted(ctx, r, a.LUN) {
			return lockoutError("add volume " + a.Name + " to spec.volumes again, or unmount it and run the guest agent, which must confirm that")
		}
	}
	return nil
}

// checkRestartKeepsCaller is like refuseIfCaller, but allows a restart that the host can complete without the server.
func (s *Server) checkRestartKeepsCaller(ctx context.Context, id string) error {
	r, from, err := s.originOf(ctx, id)
	switch {
	case err != nil || from == elsewhere:
		return err
	case !vm.HasDevices(r, r.Spec.Devices): // they were changed before the server came to this VM
		return lockoutError(revertDevices)
	case vm.AwaitsCDs(r):
		return rest.Conflict("the server runs in this VM, so the restart waits until the host has downloaded its discs")
	}
	return vm.CheckDisksSettled(r) // the host may need a volume's key from the server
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
