//go:build integration

package linux

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// inEpoch returns an attachment that probes for its public address.
func inEpoch(slot, epoch int) network.Attachment {
	a := attachmentOf(slot, publicSpec(slot))
	a.Probe = true
	a.Epoch = epoch
	return a
}

// withBothClaims returns an attachment with a public address and a NIC on br0.
func withBothClaims(slot, epoch int) network.Attachment {
	a := inEpoch(slot, epoch)
	a.Bridged = bridgedInEpoch(slot, epoch).Bridged
	return a
}

// wantAnswer checks whether any other host answers m's requests for the public address of slot.
func (m *testHost) wantAnswer(slot int, want bool, when string) {
	m.t.Helper()
	err := m.net.ProbeAddress(m.t.Context(), publicSpec(slot).PublicIPv4)
	_, answered := errors.AsType[*network.ConflictError](err)
	if !answered {
		pathtest.Must(m.t, err)
	}
	if answered != want {
		m.t.Errorf("%s: answered = %t, want %t", when, answered, want)
	}
}

func TestDeadHostYieldsToHigherEpoch(t *testing.T) {
	stale := newTestHost(t)
	next := stale.joinLAN()
	public := publicSpec(1).PublicIPv4.String()
	link := stale.attach(inEpoch(1, 255))
	stale.guest(1, link).static(link.Guest).serve(t, 80)
	stale.attach(inEpoch(2, 255))
	stale.outside.mustReach(t, public, 80, outside4)
	stale.net.Close()

	otherVM := inEpoch(1, 256)
	otherVM.ID = "other"
	wantConflict := func(name string, want network.Attachment) {
		t.Helper()
		if _, err := next.net.Ensure(t.Context(), want); !network.IsAddressUnavailable(err) {
			t.Fatalf("%s: got %v, want a conflict", name, err)
		}
	}
	wantConflict("no epoch", inEpoch(1, 0))
	wantConflict("lower epoch", inEpoch(1, 254))
	wantConflict("equal epoch", inEpoch(1, 255))
	wantConflict("another VM", otherVM)
	stale.host.run(t, "sysctl -qw net.ipv4.neigh.eth0.proxy_delay=5")

	link = next.attach(inEpoch(1, 256))
	next.guest(1, link).static(link.Guest).serve(t, 81)
	stale.outside.mustReach(t, public, 81, outside4)
	next.wantAnswer(2, true, "another address of the dead host")

	stale.outside.run(t, "ip addr add "+publicSpec(2).PublicIPv4.String()+"/32 dev lan")
	wantConflict("a third machine", inEpoch(2, 256))
}

func TestYieldedAddressStaysYielded(t *testing.T) {
	stale := newTestHost(t)
	next := stale.joinLAN()
	stale.attach(inEpoch(1, 1))
	failOver := func(epoch int) {
		t.Helper()
		next.attach(inEpoch(1, epoch))
		pathtest.Must(t, next.net.Remove(t.Context(), 1))
	}
	failOver(2)

	stale.attach(inEpoch(2, 1))
	next.wantAnswer(1, false, "after another VM has started")
	stale.restart()
	stale.attach(inEpoch(3, 1))
	next.wantAnswer(1, false, "after a restart")
	stale.host.run(t, "(echo flush ruleset; nft list ruleset) | nft -f -")
	stale.restart()
	stale.attach(inEpoch(1, 1))
	next.wantAnswer(1, false, "after the ruleset was saved and loaded")
	stale.host.run(t, "nft flush ruleset")
	stale.repair()
	next.wantAnswer(1, false, "after a firewall reload")

	stale.attach(inEpoch(1, 3))
	next.wantAnswer(1, true, "in a new epoch")
	failOver(4)
	pathtest.Must(t, stale.net.Remove(t.Context(), 1))
	stale.attach(inEpoch(1, 3))
	next.wantAnswer(1, true, "in a new network")

	stale.restart()
	for slot := 1; slot <= 3; slot++ {
		pathtest.Must(t, stale.net.Remove(t.Context(), slot))
	}
	if left := stale.host.run(t, "nft list ruleset"); left != "" {
		t.Errorf("rules remain: %s", left)
	}
	stale.wantNoFilters()
}

func TestYieldedAddressIsNotAnnounced(t *testing.T) {
	stale := newTestHost(t)
	next := stale.joinLAN()
	public := publicSpec(1).PublicIPv4
	stale.attach(inEpoch(1, 1))
	stale.setIsolated(1, true)
	// Only the periodic probes carry the epoch.
	moved := inEpoch(1, 2)
	moved.Probe = false
	link := next.attach(moved)
	next.guest(1, link).static(link.Guest).serve(t, 80)
	pathtest.Must(t, next.net.probeRound(t.Context(), claims{}))
	stale.outside.mustReach(t, public.String(), 80, outside4)

	stale.setIsolated(1, false)
	pathtest.Must(t, stale.net.shared.announceAgain(public))
	cs := claims{}
	if err := stale.net.probeRound(t.Context(), cs); err != nil || len(cs) != 0 {
		t.Errorf("got %v, %v; want no probes", cs, err)
	}
	stale.outside.mustReach(t, public.String(), 80, outside4)
}

func TestEpochFiltersAreRestored(t *testing.T) {
	stale, next := bridgedHosts(t)
	old := stale.startBridged(withBothClaims(1, 1), 80)
	next.attach(withBothClaims(1, 2))
	pathtest.Must(t, next.net.Remove(t.Context(), 1))
	port := stale.net.port(1, 0)
	stale.awaitYield(port, stale.net.veth(1))
	defer stale.run()()
	for _, link := range []string{"br0", port, stale.net.veth(1)} {
		list := fmt.Sprintf("tc filter show dev %[1]s ingress; tc filter show dev %[1]s egress", link)
		want := stale.host.run(t, list)
		stale.host.run(t, "tc qdisc del dev "+link+" clsact")
		wait.Until(t, "the filters of "+link+" are restored", func() (string, bool) {
			got := stale.host.run(t, list)
			return got, strings.Count(got, "freehold") == strings.Count(want, "freehold")
		})
	}
	next.wantAnswer(1, false, "after the repair")
	checkFrames(t, old.namespace, stale.outside)
}

func TestEpochFiltersShareTheUplink(t *testing.T) {
	stale := newTestHost(t)
	next := stale.joinLAN()
	stale.host.run(t, "tc qdisc add dev eth0 ingress")
	_, err := stale.net.Ensure(t.Context(), inEpoch(1, 1))
	if err == nil || !strings.Contains(err.Error(), "ingress qdisc") {
		t.Errorf("got %v, want an error about the ingress qdisc", err)
	}
	stale.attach(inEpoch(2, 0))

	stale.host.run(t, `tc qdisc del dev eth0 ingress; tc qdisc add dev eth0 clsact
		tc filter add dev eth0 ingress prio 2 protocol all u32 match u32 0 0 classid 1:1`)
	want := stale.host.run(t, "tc filter show dev eth0 ingress")
	stale.attach(inEpoch(1, 1))
	next.attach(inEpoch(1, 2))
	pathtest.Must(t, stale.net.Remove(t.Context(), 1))
	if got := stale.host.run(t, "tc filter show dev eth0 ingress; tc filter show dev eth0 egress"); got != want {
		t.Errorf("the uplink's filters differ:\n%s", diff(want, got))
	}
}

func TestAddressIsRefusedIfTheUplinkCannotTakeTheFilters(t *testing.T) {
	h := newTestHost(t)
	h.host.run(t, "tc qdisc add dev eth0 ingress")
	private := inEpoch(1, 1)
	private.Spec.PublicIPv4 = netip.Addr{}
	h.attach(private)
	want := h.host.run(t, "nft -s list ruleset")

	if _, err := h.net.Ensure(t.Context(), inEpoch(1, 1)); !network.IsAddressUnavailable(err) {
		t.Errorf("got %v, want the address to be unavailable", err)
	}
	if got := h.host.run(t, "nft -s list ruleset"); got != want {
		t.Errorf("the refused address has changed the rules:\n%s", diff(want, got))
	}
}

func TestDeadHostYieldsDespiteFirewallReload(t *testing.T) {
	for _, ruleset := range []string{"empty", "saved without the VM", "saved with the VM"} {
		for _, when := range []string{"before", "after"} {
			t.Run(ruleset+", "+when+" the failover", func(t *testing.T) {
				stale, next := bridgedHosts(t)
				saved := map[string]string{}
				stale.attach(withBothClaims(2, 1))
				saved["saved without the VM"] = stale.host.run(t, "nft list ruleset")
				old := stale.startBridged(withBothClaims(1, 1), 80)
				saved["saved with the VM"] = stale.host.run(t, "nft list ruleset")
				reload := "nft -f - <<EOF\nflush ruleset\n" + saved[ruleset] + "EOF"
				stale.net.Close()

				if when == "before" {
					stale.host.run(t, reload)
					stale.outside.mustReach(t, "192.0.2.201", 80, outside4)
				}
				next.attach(withBothClaims(1, 2))
				pathtest.Must(t, next.net.Remove(t.Context(), 1))
				stale.awaitYield(stale.net.veth(1), stale.net.port(1, 0))
				if when == "after" {
					stale.host.run(t, reload)
				}
				next.wantAnswer(1, false, "the stale address")
				next.wantAnswer(2, true, "another address of the dead host")
				checkFrames(t, old.namespace, stale.outside)
				checkFrames(t, stale.outside, old.namespace)
			})
		}
	}
}
