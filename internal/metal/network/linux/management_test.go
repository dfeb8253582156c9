//go:build integration

package linux

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"syscall"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/wait"
)

// mustBeRejected checks that a router refuses the first packet to an address and port.
func (n *namespace) mustBeRejected(t *testing.T, protocol, address string, port int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	c, err := n.dial(ctx, protocol, net.JoinHostPort(address, fmt.Sprint(port)))
	if err == nil {
		defer c.Close()
	}
	// The kernel limits the rate of ICMP errors. TCP repeats its first packet by itself.
	for protocol == "udp" && ctx.Err() == nil && (err == nil || errors.Is(err, os.ErrDeadlineExceeded)) {
		c.SetDeadline(time.Now().Add(200 * time.Millisecond))
		c.Write([]byte{1})
		_, err = c.Read(make([]byte, 1))
	}
	if !errors.Is(err, syscall.EHOSTUNREACH) && !errors.Is(err, syscall.EACCES) {
		t.Errorf("%s port %d of %s: got %v, want a rejection", protocol, port, address, err)
	}
}

func TestManagementEndpointsAreClosed(t *testing.T) {
	m := newTestHost(t)
	other := m.neighbor()
	const other4, other6 = "198.51.100.10", "2001:db8:2::10"
	m.host.run(t, "sysctl -qw net.ipv4.icmp_ratemask=0 net.ipv6.icmp.ratelimit=0")
	for _, port := range []int{22, 9000, 9002} {
		other.host.serve(t, port)
	}
	m.host.serve(t, 22)
	m.host.serve(t, 9000)
	m.outside.serve(t, 50000)
	// The machine is the last of more addresses than one netlink message holds.
	var machines []netip.Addr
	for a := addr("100.64.0.1"); len(machines) < 5000; a = a.Next() {
		machines = append(machines, a)
	}
	endpoints := []metalv1.ManagementEndpoints{
		{Addresses: []netip.Addr{addr(other4), addr(other6), addr(other4), {}}, TCP: []uint16{9000, 9002}, UDP: []uint16{51820}},
		{Addresses: append(machines, addr(outside4), addr(outside6), addr("192.0.2.73"), addr("10.77.0.3")), TCP: []uint16{50000}},
	}
	m.net.ManagementPorts = []uint16{9000}
	named := publicSpec(2)
	named.Firewall = allowing(metalv1.FirewallRule{Protocol: "any", Prefixes: prefixes(other4+"/32", "0.0.0.0/0", "::/0")})
	serverSpec, meshOnlySpec := publicSpec(4), meshed(metalv1.EgressMesh, 5)
	serverSpec.ManagementAccess = true
	meshOnlySpec.ManagementAccess = true
	masqueraded, public := m.boot(1, metalv1.NetworkSpec{Egress: metalv1.EgressUplink}), m.boot(2, named)
	machine, server, meshOnly := m.boot(3, publicSpec(3)), m.boot(4, serverSpec), m.boot(5, meshOnlySpec)
	machine.serve(t, 50000)
	machine.serve(t, 50001)
	masqueraded.mustReach(t, other4, 9000, hostUplink4)

	m.net.SetManagementEndpoints(endpoints)
	checkClosed := func(g *guest) {
		t.Helper()
		for _, a := range []string{other4, other6} {
			g.mustBeRejected(t, "tcp", a, 9000)
			g.mustBeRejected(t, "tcp", a, 9002)
			g.mustBeRejected(t, "udp", a, 51820)
			g.mustReach(t, a, 22, "")
		}
		for _, a := range []string{outside4, outside6, "192.0.2.73"} {
			g.mustBeRejected(t, "tcp", a, 50000)
		}
		g.mustReach(t, "192.0.2.73", 50001, "")
	}
	checkClosed(masqueraded)
	checkClosed(public)
	public.mustBeRejected(t, "tcp", "10.77.0.3", 50000)
	for _, a := range []string{"192.0.2.73", "10.77.0.3", outside6} {
		server.mustReach(t, a, 50000, "")
	}
	server.mustReach(t, other4, 9000, "")
	server.mustReach(t, hostUplink4, 9000, "")
	server.mustNotReach(t, hostUplink4, 22)
	meshOnly.mustNotReach(t, hostUplink4, 9000)
	m.host.mustReach(t, other4, 9000, "")
	m.outside.mustReach(t, "192.0.2.73", 50000, "")
	if got := m.net.Listeners(); !slices.Equal(got.Addresses, []netip.Addr{addr(hostUplink4), addr(hostUplink6)}) {
		t.Errorf("the host reports %v", got)
	}

	// Neither the loss of one chain nor a restart opens anything, and access can be revoked.
	m.host.run(t, fmt.Sprintf("nft flush chain inet %s management", m.net.table()))
	checkClosed(masqueraded)
	serverSpec.ManagementAccess = false
	m.ensure(4, serverSpec)
	server.mustBeRejected(t, "tcp", other4, 9000)
	server.mustNotReach(t, hostUplink4, 9000)
	m.net.Close()
	m.start()
	m.net.SetManagementEndpoints(endpoints)
	m.ensure(4, serverSpec)
	checkClosed(server)
	m.host.run(t, "nft list ruleset | nft --check -f -")
}

func TestBridgedInterfacesAreNotFiltered(t *testing.T) {
	m := newTestHost(t)
	m.host.run(t, bridgeUplink)
	m.outside.serve(t, 50000)
	m.net.SetManagementEndpoints([]metalv1.ManagementEndpoints{
		{Addresses: []netip.Addr{addr(outside4), addr("192.0.2.201")}, TCP: []uint16{80, 50000}},
	})
	m.bridgedGuest(1, 0).mustReach(t, outside4, 50000, "192.0.2.201")
	routed := m.boot(2, metalv1.NetworkSpec{Egress: metalv1.EgressUplink})
	routed.mustBeRejected(t, "tcp", "192.0.2.201", 80)
}
