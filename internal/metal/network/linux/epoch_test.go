//go:build integration

package linux

import (
	"errors"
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

func TestEpochRulesAreRestored(t *testing.T) {
	m := newTestHost(t)
	vm := inEpoch(1, 1)
	vm.Bridged = bridgedInEpoch(1, 1).Bridged
	m.attach(vm)
	defer m.run()()
	for family, chain := range map[string]string{"arp": "output", "ip": "postrouting", "bridge": "prerouting"} {
		table := family + " " + m.net.table()
		want := m.host.run(t, "nft list table "+table)
		for _, damage := range []string{"delete table " + table, "flush chain " + table + " " + chain} {
			m.host.run(t, "nft "+damage)
			wait.Until(t, "the table is restored after "+damage, func() (string, bool) {
				got, _ := m.host.try("nft list table " + table)
				return got, got == want && strings.Contains(got, "drop")
			})
		}
	}
}
