//go:build integration

package linux

import (
	"errors"
	"fmt"
	"net"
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

// awaitYield waits until the kernel has yielded a link of the host. It does not involve the daemon.
func (m *testHost) awaitYield(family, key string) {
	m.t.Helper()
	wait.Until(m.t, key+" is yielded", func() (string, bool) {
		set := m.host.run(m.t, fmt.Sprintf("nft list set %s %s %s", family, m.net.table(), yieldedSet))
		return set, strings.Contains(set, key)
	})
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
	stale.awaitYield("bridge", stale.net.port(1, 0))
	checkFrames(t, old.namespace, stale.outside)
	checkFrames(t, stale.outside, old.namespace)
	current.mustReach(t, "192.0.2.202", 80, "192.0.2.201")
	stale.outside.mustReach(t, "192.0.2.201", 81, outside4)
}

func TestDeadHostDropsRoutedPackets(t *testing.T) {
	stale := newTestHost(t)
	next := stale.joinLAN()
	stale.host.run(t, "sysctl -qw net.ipv4.conf.all.rp_filter=1")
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

	next.attach(inEpoch(1, 2))
	stale.awaitYield("ip", publicSpec(1).PublicIPv4.String())
	if arrives(1, dropTimeout) {
		t.Error("the stale guest still sends from the public address")
	}
	if !arrives(2, wait.Timeout) {
		t.Error("another guest of the dead host cannot send")
	}
}

func TestOnlyRunningDaemonEndsYield(t *testing.T) {
	stale, next := bridgedHosts(t)
	vm := func(epoch int) network.Attachment {
		a := inEpoch(1, epoch)
		a.Bridged = bridgedInEpoch(1, epoch).Bridged
		return a
	}
	old := stale.startBridged(vm(1), 80)
	next.attach(vm(2))
	pathtest.Must(t, next.net.Remove(t.Context(), 1))
	stale.awaitYield("bridge", stale.net.port(1, 0))
	stale.awaitYield("ip", publicSpec(1).PublicIPv4.String())
	if rules := stale.host.run(t, "nft list ruleset"); strings.Count(rules, "expires 36") != len(epochFamilies) {
		t.Errorf("the kernel would end a yield within years:\n%s", rules)
	}
	stale.passRounds(1)
	stale.wantYieldFault(1, true, "at first")

	// The daemon has been down for a year.
	stale.host.run(t, "(echo flush ruleset; nft list ruleset) | sed -E 's/expires [0-9a-z]+/expires 3285d/' | nft -f -")
	stale.restart()
	stale.attach(vm(1))
	stale.wantYieldFault(1, true, "after a restart")
	stale.host.run(t, "nft flush ruleset")
	stale.repair()
	stale.passRounds(yieldRounds / 2)
	checkFrames(t, old.namespace, stale.outside)

	next.attach(vm(2))
	pathtest.Must(t, next.net.Remove(t.Context(), 1))
	wait.Until(t, "the notices have arrived", func() (string, bool) {
		rules := stale.host.run(t, "nft list ruleset")
		return rules, strings.Count(rules, "expires 36") == len(epochFamilies)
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
	v, err := g.view()
	pathtest.Must(t, err)
	defer v.Close()

	victim.Epoch++
	wait.Until(t, "the port on the attacker's bridge is yielded", func() (string, bool) {
		for _, claim := range m.net.epochClaims(victim) {
			payload := append(claim.subject(), claim.Tag[:]...)
			pathtest.Must(t, g.do(func() error {
				return errors.Join(broadcast(v.links["eth0"], unix.ETH_P_IP, ipBroadcast(payload)), broadcast(v.links["eth0"], noticeEtherType, payload))
			}))
		}
		set := m.host.run(t, fmt.Sprintf("nft list set bridge %s %s", m.net.table(), yieldedSet))
		return set, strings.Contains(set, m.net.port(1, 1))
	})
	if rules := m.host.run(t, "nft list ruleset"); strings.Count(rules, "expires") != 1 {
		t.Errorf("more than that port is yielded:\n%s", rules)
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
