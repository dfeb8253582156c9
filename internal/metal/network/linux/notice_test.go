//go:build integration

package linux

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// bridgedInEpoch returns an attachment with a NIC on br0, and no public address.
func bridgedInEpoch(slot, epoch int) network.Attachment {
	a := attachmentOf(slot, metalv1.NetworkSpec{Egress: metalv1.EgressNone})
	a.Epoch = epoch
	a.Bridged = []metalv1.BridgedNIC{{Bridge: "br0", MAC: fmt.Sprintf("52:54:00:01:00:%02x", slot)}}
	return a
}

// bridgedHosts returns two hosts whose uplinks are bridges to one LAN.
func bridgedHosts(t *testing.T) (stale, next *testHost) {
	stale = newTestHost(t)
	next = stale.joinLAN()
	stale.host.run(t, bridgeUplink)
	next.host.run(t, strings.Replace(bridgeUplink, hostUplink4, "192.0.2.11", 1))
	return stale, next
}

// startBridged starts a guest with the address 192.0.2.20N, where N is its slot.
func (m *testHost) startBridged(want network.Attachment, port int) *guest {
	m.t.Helper()
	link := m.attach(want)
	nic := network.Link{Namespace: link.HostNamespace, Tap: link.BridgedTaps[0], MTU: 1500, Guest: network.GuestConfig{MAC: want.Bridged[0].MAC}}
	g := m.guest(want.Slot, nic)
	g.run(m.t, fmt.Sprintf("ip addr add 192.0.2.20%d/24 dev eth0", want.Slot))
	g.serve(m.t, port)
	return g
}

// broadcasts returns the kernel's count for each yielded link of the host. It does not involve the daemon.
func (m *testHost) broadcasts() map[string]uint64 {
	m.t.Helper()
	v, err := m.host.view()
	pathtest.Must(m.t, err)
	defer v.Close()
	filters := epochFilters{names: m.net.names}
	defer filters.close()
	pathtest.Must(m.t, filters.adopt(v))
	stored, err := filters.read()
	pathtest.Must(m.t, err)
	counts := map[string]uint64{}
	for key, value := range stored {
		if value.Broadcasts > 0 {
			counts[value.claim(key).Link] = value.Broadcasts
		}
	}
	return counts
}

// awaitYield waits until the kernel has yielded the links.
func (m *testHost) awaitYield(links ...string) {
	m.t.Helper()
	for _, link := range links {
		wait.Until(m.t, link+" is yielded", func() (map[string]uint64, bool) {
			counts := m.broadcasts()
			return counts, counts[link] > 0
		})
	}
}

// wantNoFilters checks that none of the host's links has a BPF filter.
func (m *testHost) wantNoFilters() {
	m.t.Helper()
	left := m.host.run(m.t, "for link in $(ip -br link | sed 's/[@ ].*//'); do tc filter show dev $link ingress; tc filter show dev $link egress; done")
	if strings.Contains(left, "bpf") {
		m.t.Errorf("filters remain: %s", left)
	}
}

func (m *testHost) passRounds(count int) {
	m.t.Helper()
	for range count {
		pathtest.Must(m.t, m.net.shared.ageYields())
	}
}

func (m *testHost) wantYieldFault(slot int, want bool, when string) {
	m.t.Helper()
	if err := m.net.Fault(slot); errors.Is(err, errYielded) != want {
		m.t.Errorf("%s: fault = %v, want yielded = %t", when, err, want)
	}
}

func TestDeadHostYieldsBridgedNIC(t *testing.T) {
	stale, next := bridgedHosts(t)
	old := stale.startBridged(bridgedInEpoch(1, 2), 80)
	stale.startBridged(bridgedInEpoch(2, 2), 80)
	stale.net.Close()

	otherVM := bridgedInEpoch(1, 3)
	otherVM.ID = "other"
	migrating := bridgedInEpoch(1, 2)
	migrating.Standby = true
	for _, harmless := range []network.Attachment{otherVM, migrating} {
		next.attach(harmless)
		stale.outside.mustReach(t, "192.0.2.201", 80, outside4)
	}
	if table := stale.outside.run(t, "bridge fdb show dev eth1"); strings.Contains(table, migrating.Bridged[0].MAC) {
		t.Errorf("the switch expects the guest on a host that does not run it:\n%s", table)
	}

	current := next.startBridged(bridgedInEpoch(1, 3), 81)
	stale.awaitYield(stale.net.port(1, 0))
	checkFrames(t, old.namespace, stale.outside)
	checkFrames(t, stale.outside, old.namespace)
	current.mustReach(t, "192.0.2.202", 80, "192.0.2.201")
	stale.outside.mustReach(t, "192.0.2.201", 81, outside4)
}

func TestDeadHostDropsRoutedPackets(t *testing.T) {
	stale := newTestHost(t)
	next := stale.joinLAN()
	guests := map[int]*guest{}
	for slot := 1; slot <= 2; slot++ {
		link := stale.attach(inEpoch(slot, 1))
		guests[slot] = stale.guest(slot, link).static(link.Guest)
	}
	var collector net.PacketConn
	pathtest.Must(t, stale.outside.do(func() (err error) {
		collector, err = net.ListenPacket("udp4", ":9")
		return err
	}))
	defer collector.Close()
	flows := map[int]net.Conn{}
	for slot, g := range guests {
		flow, err := g.dial(t.Context(), "udp4", outside4+":9")
		pathtest.Must(t, err)
		defer flow.Close()
		flows[slot] = flow
	}
	arrives := func(slot int, timeout time.Duration) bool {
		_, err := flows[slot].Write([]byte{0})
		pathtest.Must(t, err)
		pathtest.Must(t, collector.SetReadDeadline(time.Now().Add(timeout)))
		_, _, err = collector.ReadFrom(make([]byte, 1))
		return err == nil
	}
	if !arrives(1, wait.Timeout) {
		t.Fatal("the guest cannot send before the failover")
	}
	stale.net.Close()

	link := next.attach(inEpoch(1, 2))
	stale.awaitYield(stale.net.veth(1))
	if arrives(1, dropTimeout) {
		t.Error("the stale guest still sends from the public address")
	}
	if !arrives(2, wait.Timeout) {
		t.Error("another guest of the dead host cannot send")
	}

	// Only the new copy reaches the other guest from the public address.
	neighbor := publicSpec(2).PublicIPv4.String()
	guests[2].forbid(t, "another guest of the dead host")
	guests[1].sendForbidden(t, neighbor)
	pathtest.Must(t, guests[2].do(func() (err error) {
		collector, err = net.ListenPacket("udp4", ":9")
		return err
	}))
	defer collector.Close()
	flow, err := next.guest(1, link).static(link.Guest).dial(t.Context(), "udp4", neighbor+":9")
	pathtest.Must(t, err)
	defer flow.Close()
	flows[1] = flow
	if !arrives(1, wait.Timeout) {
		t.Error("the new copy cannot send to another guest of the dead host")
	}
}

func TestOnlyRunningDaemonEndsYield(t *testing.T) {
	stale, next := bridgedHosts(t)
	old := stale.startBridged(withBothClaims(1, 1), 80)
	next.attach(withBothClaims(1, 2))
	pathtest.Must(t, next.net.Remove(t.Context(), 1))
	port, veth := stale.net.port(1, 0), stale.net.veth(1)
	stale.awaitYield(port, veth)
	stale.passRounds(1)
	stale.wantYieldFault(1, true, "at first")

	stale.host.run(t, "nft flush ruleset")
	stale.restart()
	stale.attach(withBothClaims(1, 1))
	stale.wantYieldFault(1, true, "after a restart")
	stale.passRounds(yieldRounds / 2)
	checkFrames(t, old.namespace, stale.outside)

	before := stale.broadcasts()
	next.attach(withBothClaims(1, 2))
	pathtest.Must(t, next.net.Remove(t.Context(), 1))
	wait.Until(t, "the broadcasts have arrived", func() (map[string]uint64, bool) {
		counts := stale.broadcasts()
		return counts, counts[port] > before[port] && counts[veth] > before[veth]
	})
	stale.passRounds(yieldRounds - 1)
	stale.wantYieldFault(1, true, "after another notice")
	next.wantAnswer(1, false, "after another notice")

	stale.passRounds(2)
	stale.wantYieldFault(1, false, "after the last round")
	next.wantAnswer(1, true, "after the last round")
	stale.outside.mustReach(t, "192.0.2.201", 80, outside4)
	pathtest.Must(t, stale.net.Remove(t.Context(), 1))
	if left := stale.host.run(t, "nft list ruleset"); left != "" {
		t.Errorf("rules remain: %s", left)
	}
	stale.wantNoFilters()
}

func TestNoticesAreRepeated(t *testing.T) {
	stale, next := bridgedHosts(t)
	stale.startBridged(bridgedInEpoch(1, 1), 80)
	stale.outside.run(t, "ip link set eth0 nomaster")
	next.attach(bridgedInEpoch(1, 2))
	stale.outside.run(t, "ip link set eth0 master lan")
	for claim, at := range next.net.shared.epochs.notifiedAt {
		next.net.shared.epochs.notifiedAt[claim] = at.Add(-noticeInterval)
	}
	defer next.run()()
	defer stale.run()()
	waitFault(t, func() error { return stale.net.Fault(1) }, errYielded.Error())
}

func TestNoticeAffectsOnlyItsSegment(t *testing.T) {
	m := newTestHost(t)
	m.host.run(t, bridgeUplink+"; ip link add br1 up type bridge; ip addr add 203.0.113.1/24 dev br1")
	victim := inEpoch(1, 1)
	victim.Bridged = append(bridgedInEpoch(1, 1).Bridged, metalv1.BridgedNIC{Index: 1, Bridge: "br1", MAC: "52:54:00:02:00:01"})
	m.startBridged(victim, 80)
	privatePort := openTap(t, m.host, m.net.port(1, 1))
	defer privatePort.Close()
	attacker := bridgedInEpoch(2, 0)
	attacker.Bridged[0].Bridge = "br1"
	g := m.startBridged(attacker, 80)
	claims := m.net.epochClaims(victim)
	later := newEpochTag(victim.ID, 2)
	probe := arpRequest(portMAC, netip.IPv4Unspecified(), claims[0].Address, later)
	noticeFor := func(c epochClaim) []byte { return slices.Concat(c.MAC[:], later[:]) }
	inVLAN10 := func(etherType uint16, payload []byte) []byte {
		return append(binary.BigEndian.AppendUint16([]byte{0, 10}, etherType), payload...)
	}
	send := func(from *namespace, etherType uint16, payload []byte) {
		v, err := from.view()
		pathtest.Must(t, err)
		defer v.Close()
		pathtest.Must(t, from.broadcast(v.links["eth0"], etherType, payload))
	}

	send(m.outside, unix.ETH_P_8021Q, inVLAN10(unix.ETH_P_ARP, probe))
	send(m.outside, unix.ETH_P_8021Q, inVLAN10(noticeEtherType, noticeFor(claims[1])))
	send(m.outside, noticeEtherType, noticeFor(claims[2]))
	m.outside.mustReach(t, "192.0.2.201", 80, outside4)
	wait.Until(t, "the port on the attacker's bridge is yielded", func() (map[string]uint64, bool) {
		send(g.namespace, unix.ETH_P_ARP, probe)
		send(g.namespace, noticeEtherType, noticeFor(claims[1]))
		send(g.namespace, noticeEtherType, noticeFor(claims[2]))
		counts := m.broadcasts()
		return counts, counts[m.net.port(1, 1)] > 0
	})
	if counts := m.broadcasts(); len(counts) != 1 {
		t.Errorf("more than that port is yielded: %v", counts)
	}
}

func TestNoticeInVLAN(t *testing.T) {
	const access = nl.BRIDGE_VLAN_INFO_PVID | nl.BRIDGE_VLAN_INFO_UNTAGGED
	trunk := []*nl.BridgeVlanInfo{{Vid: 1, Flags: access}, {Vid: 10}}
	for vlan, want := range map[uint16]string{1: "88b5ee", 10: "8100000a88b5ee", 20: ""} {
		n, carried := notice{etherType: noticeEtherType, payload: []byte{0xee}}.inVLAN([]*nl.BridgeVlanInfo{{Vid: vlan, Flags: access}}, trunk)
		var got string
		if carried {
			got = fmt.Sprintf("%04x%x", n.etherType, n.payload)
		}
		if got != want {
			t.Errorf("VLAN %d: got %q, want %q", vlan, got, want)
		}
	}
}
