//go:build integration

package linux

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

func TestAddressOfAnotherMachineIsNotClaimed(t *testing.T) {
	m := newTestHost(t)
	probing := func(slot int, address string) network.Attachment {
		a := attachmentOf(slot, metalv1.NetworkSpec{Egress: metalv1.EgressUplink, PublicIPv4: netip.MustParseAddr(address)})
		a.Probe = true
		return a
	}
	claimed := func(address string) bool { return strings.Contains(m.host.run(t, "ip neigh show proxy"), address+" ") }
	wantConflict := func(address, owner string) {
		t.Helper()
		_, err := m.net.Ensure(t.Context(), probing(1, address))
		if _, ok := errors.AsType[*network.ConflictError](err); !ok || !strings.Contains(err.Error(), owner) || claimed(address) {
			t.Errorf("%s: got %v, want a conflict with %s", address, err, owner)
		}
	}
	const machine, foreignVM, free = "192.0.2.50", "192.0.2.51", "192.0.2.52"
	// The outside has one address itself, and serves proxy ARP for another, as a host does for its VM.
	m.outside.run(t, fmt.Sprintf(`ip addr add %s/24 dev eth0
		ip link add vm type veth peer name guest; ip link set vm up; ip link set guest up
		sysctl -qw net.ipv4.ip_forward=1 net.ipv4.neigh.eth0.proxy_delay=0
		ip route add %[2]s dev vm; ip neigh add proxy %[2]s dev eth0`, machine, foreignVM))
	mac := strings.Fields(m.outside.run(t, "ip -brief link show eth0"))[2]
	wantConflict(machine, mac)
	wantConflict(foreignVM, mac)
	wantConflict(hostUplink4, "the host itself")
	wantConflict(outside4, "gateway")

	standby := probing(1, machine)
	standby.Standby = true
	if _, err := m.net.Ensure(t.Context(), standby); err == nil {
		t.Error("the destination of a cold migration did not find the conflict")
	}

	// A live migration takes over an address for which its source may still answer.
	moved := probing(2, foreignVM)
	moved.Probe = false
	m.attach(moved)

	// A VM keeps an address that it has, also after a restart, whatever appears later.
	m.attach(probing(1, free))
	m.outside.run(t, "ip addr add "+free+"/24 dev eth0")
	m.net.Close()
	m.start()
	m.attach(probing(1, free))
	m.outside.run(t, "ip addr del "+free+"/24 dev eth0; ip addr del "+machine+"/24 dev eth0")

	// Addresses are usable as soon as they are released.
	if err := m.net.Remove(t.Context(), 1); err != nil {
		t.Fatal(err)
	}
	m.attach(probing(3, free))
	m.attach(probing(1, machine))
	for _, address := range []string{machine, foreignVM, free} {
		if !claimed(address) {
			t.Errorf("the host does not answer for %s", address)
		}
	}
}

func TestAddressIsNotClaimedWithoutCarrier(t *testing.T) {
	m := newTestHost(t)
	m.outside.run(t, "ip link set eth0 down")
	a := attachmentOf(1, metalv1.NetworkSpec{Egress: metalv1.EgressUplink, PublicIPv4: netip.MustParseAddr("192.0.2.50")})
	a.Probe = true
	if _, err := m.net.Ensure(t.Context(), a); !errors.Is(err, network.ErrUplinkDown) {
		t.Errorf("got %v, want %v", err, network.ErrUplinkDown)
	}
}
