//go:build integration

package linux

import (
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/wait"
)

// testTableSize stands in for nf_conntrack_max, which all namespaces of the machine share.
const testTableSize = 100

// newQuotaHost returns a host with two VMs. They and the outside serve port 80.
func newQuotaHost(t *testing.T) (m *testHost, first, second *guest) {
	m = newTestHost(t)
	m.net.quota.tableSize = testTableSize
	m.outside.serve(t, 80)
	start := func(slot int) *guest {
		link := m.ensure(slot, publicSpec(slot))
		g := m.guest(slot, link).static(link.Guest)
		g.serve(t, 80)
		return g
	}
	return m, start(1), start(2)
}

// hold opens count connections to port 80 of address.
func (n *namespace) hold(t *testing.T, address string, count int) (conns []net.Conn) {
	t.Helper()
	for range count {
		c, _, err := n.connect(address, 80)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		conns = append(conns, c)
	}
	return conns
}

func mustEcho(t *testing.T, conns []net.Conn) {
	t.Helper()
	for _, c := range conns {
		_ = c.SetDeadline(time.Now().Add(wait.Timeout))
		_, _ = fmt.Fprint(c, "x")
		if _, err := io.ReadFull(c, make([]byte, 1)); err != nil {
			t.Fatalf("an open connection broke: %v", err)
		}
	}
}

func (m *testHost) enforceQuota() {
	m.t.Helper()
	if err := m.net.enforceQuota(); err != nil {
		m.t.Fatal(err)
	}
}

func (m *testHost) assuredEntries() int {
	m.t.Helper()
	count := 0
	if err := m.host.eachAssuredFlow(func(flow) { count++ }); err != nil {
		m.t.Fatal(err)
	}
	return count
}

func TestQuotaLimitsOnlyTheBusyVM(t *testing.T) {
	m, busy, quiet := newQuotaHost(t)
	public := publicSpec(1).PublicIPv4.String()
	peer := publicSpec(2)
	// The VM reaches its quota only if all five paths count.
	conns := m.outside.hold(t, public, 11)
	for _, address := range []string{outside4, outside6, peer.MeshIPv4.String(), peer.MeshIPv6.String()} {
		m.enforceQuota()
		conns = append(conns, busy.hold(t, address, 11)...)
	}
	m.enforceQuota()
	m.ensure(3, publicSpec(3)) // replaces the host's table

	busy.mustNotReach(t, outside6, 80)
	m.outside.mustNotReach(t, public, 80)
	mustEcho(t, conns)
	quiet.mustReach(t, outside4, 80, "")
	m.host.mustReach(t, outside4, 80, "")
	if err := m.net.Fault(1); err == nil || !strings.Contains(err.Error(), "nf_conntrack_max") {
		t.Errorf("fault of the busy VM = %v, want one with the remedy", err)
	}
	if err := m.net.Fault(2); err != nil {
		t.Errorf("fault of the quiet VM = %v", err)
	}

	m.net.quota.tableSize *= 2
	m.enforceQuota()
	busy.mustReach(t, outside4, 80, "")
	if err := m.net.Fault(1); err != nil {
		t.Errorf("fault with a larger table = %v", err)
	}
}

func TestQuotaEvictsClosedConnectionsFirst(t *testing.T) {
	m, busy, quiet := newQuotaHost(t)
	open := append(busy.hold(t, outside4, 10), quiet.hold(t, outside4, 10)...)
	mustEcho(t, open)
	for _, c := range busy.hold(t, outside6, testTableSize) {
		_ = c.(*net.TCPConn).CloseWrite()
		_, _ = io.Copy(io.Discard, c)
	}
	m.enforceQuota()
	if got := m.assuredEntries(); got != 55 {
		t.Errorf("the table has %d entries, want 45 of the busy VM and 10 of the other", got)
	}
	mustEcho(t, open)

	busy.unplug()
	if err := m.net.Remove(t.Context(), 1); err != nil {
		t.Fatal(err)
	}
	if got := m.assuredEntries(); got != 55 {
		t.Errorf("the table has %d entries, want 55 because Remove must not wait for their deletion", got)
	}
	m.net.purgeFlows()
	if got := m.assuredEntries(); got != 10 {
		t.Errorf("the table has %d entries after the busy VM left, want 10", got)
	}
}

// Otherwise a trickle of spoofed packets could take a VM offline.
func TestQuotaIgnoresUnansweredPackets(t *testing.T) {
	m, _, _ := newQuotaHost(t)
	public := publicSpec(1).PublicIPv4.String()
	m.outside.mustReach(t, public, 80, "")
	for port := range 2 * testTableSize {
		c, err := m.outside.dial(t.Context(), "udp", net.JoinHostPort(public, strconv.Itoa(1000+port)))
		if err != nil {
			t.Fatal(err)
		}
		_, _ = fmt.Fprint(c, "x")
		c.Close()
	}
	for range maxFailures {
		m.enforceQuota()
	}
	m.outside.mustReach(t, public, 80, "")
	if err := m.net.HostFault(); err != nil {
		t.Error(err)
	}
}

func TestQuotaReportsFullTable(t *testing.T) {
	m, g, _ := newQuotaHost(t)
	defer m.run()()
	g.hold(t, outside4, 5)
	m.host.hold(t, outside4, testTableSize)
	waitFault(t, m.net.HostFault, "nf_conntrack_max")
	g.mustReach(t, outside4, 80, "")
	if err := m.host.deleteFlows(0, func(flow) bool { return true }); err != nil {
		t.Fatal(err)
	}
	waitFault(t, m.net.HostFault, "")
}

func TestPurgeSparesNextVM(t *testing.T) {
	for name, next := range map[string]struct{ slot, spec int }{"same slot": {1, 3}, "same addresses": {3, 1}} {
		t.Run(name, func(t *testing.T) {
			m, old, _ := newQuotaHost(t)
			old.hold(t, outside4, 5)
			old.unplug()
			if err := m.net.Remove(t.Context(), 1); err != nil {
				t.Fatal(err)
			}
			link := m.ensure(next.slot, publicSpec(next.spec))
			conns := m.guest(next.slot, link).static(link.Guest).hold(t, outside4, 3)
			m.net.purgeFlows()
			if got := m.assuredEntries(); got != len(conns) {
				t.Errorf("the table has %d entries, want the %d of the new VM", got, len(conns))
			}
			mustEcho(t, conns)
		})
	}
}
