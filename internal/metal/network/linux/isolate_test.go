//go:build integration

package linux

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/miekg/dns"

	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func (m *testHost) setIsolated(slot int, isolated bool) {
	m.t.Helper()
	pathtest.Must(m.t, m.net.SetIsolated(m.t.Context(), slot, isolated))
}

func (m *testHost) restart() {
	m.t.Helper()
	m.net.Close()
	m.start()
}

func (m *testHost) repair() {
	m.net.hostChanged.Store(true)
	m.net.repairDrift()
}

// wantDisconnected checks that the host has no route, proxy ARP entry or connected link for slot.
func (m *testHost) wantDisconnected(slot int, when string) {
	m.t.Helper()
	state := m.host.run(m.t, "ip -br link show up; ip route; ip -6 route; ip neigh show proxy; bridge link")
	if strings.Contains(state, m.net.veth(slot)) || strings.Contains(state, publicSpec(slot).PublicIPv4.String()) {
		m.t.Errorf("slot %d is connected %s:\n%s", slot, when, state)
	}
}

func TestIsolation(t *testing.T) {
	m := newTestHost(t)
	m.joinLAN()
	m.outside.serve(t, 80)
	nameServer(t, m.outside, outside4+":53")
	m.resolvers = filepath.Join(t.TempDir(), "resolv.conf")
	pathtest.Must(t, os.WriteFile(m.resolvers, []byte("nameserver "+outside4+"\n"), 0o600))
	m.restart()
	want := attachmentOf(1, publicSpec(1))
	public := want.Spec.PublicIPv4.String()
	link := m.attach(want)
	g := m.guest(1, link).static(link.Guest)
	g.serve(t, 80)
	link = m.ensure(2, publicSpec(2))
	other := m.guest(2, link).static(link.Guest)
	m.outside.mustReach(t, public, 80, outside4)

	a := m.net.attachment(1)
	a.mu.Lock() // as during a call to Ensure that is stuck
	m.setIsolated(1, true)
	a.mu.Unlock()
	m.wantDisconnected(1, "at first")
	g.mustNotReach(t, outside4, 80)
	other.mustReach(t, outside4, 80, "")
	if err := m.net.Fault(1); !errors.Is(err, ErrIsolated) {
		t.Errorf("fault = %v, want %v", err, ErrIsolated)
	}
	reply, err := g.queryDNS("udp", gateway4.String(), "freehold.example.", dns.TypeA, wait.Timeout)
	if err != nil || reply.Rcode != dns.RcodeServerFailure {
		t.Errorf("DNS reply = %v, %v; want a failure", reply, err)
	}

	m.restart()
	m.host.run(t, "ip link set "+m.net.veth(1)+" up")
	m.repair()
	m.wantDisconnected(1, "after a restart and a repair")
	// A probe would find this address.
	m.outside.run(t, "ip addr add "+public+"/32 dev lan")
	want.Probe = true
	m.attach(want)
	m.outside.run(t, "ip addr del "+public+"/32 dev lan")
	m.wantDisconnected(1, "after Ensure")

	m.outside.run(t, "ip neigh replace "+public+" dev lan nud reachable lladdr 02:00:00:00:00:99")
	m.setIsolated(1, false)
	m.outside.mustReach(t, public, 80, outside4)
	g.mustReach(t, outside4, 80, public)
	m.restart()
	if m.net.Isolated(1) {
		t.Error("a restart isolates the slot again")
	}
}

func TestIsolationOfBridgedNIC(t *testing.T) {
	m := newTestHost(t)
	m.host.run(t, bridgeUplink)
	g := m.bridgedGuest(1, 0)
	m.setIsolated(1, true)
	m.wantDisconnected(1, "at first")
	m.repair()
	m.wantDisconnected(1, "after a repair")
	checkFrames(t, g.namespace, m.outside)
	m.setIsolated(1, false)
	m.outside.mustReach(t, "192.0.2.201", 80, outside4)
	pathtest.Must(t, m.net.Fault(1))
}

func TestIsolationLastsUntilRemoval(t *testing.T) {
	m := newTestHost(t)
	// A directory in the file's place makes writes fail, as a full disk does.
	file := filepath.Join(m.baseDir, isolatedFile)
	pathtest.Must(t, os.Mkdir(file, 0o700))
	m.setIsolated(1, true)
	m.ensure(1, publicSpec(1))
	m.wantDisconnected(1, "when its network is created")

	pathtest.Must(t, os.Remove(file))
	m.repair()
	m.restart()
	if !m.net.Isolated(1) {
		t.Error("the isolation was not stored once that became possible")
	}
	pathtest.Must(t, m.net.Remove(t.Context(), 1))
	m.restart()
	if m.net.Isolated(1) {
		t.Error("the next VM in the slot would be isolated")
	}
}
