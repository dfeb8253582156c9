//go:build integration

package linux

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
)

// run calls Run until stop is called.
func (m *testHost) run() (stop func()) {
	ctx, cancel := context.WithCancel(m.t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		if err := m.net.Run(ctx); err != nil {
			m.t.Error(err)
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}

// waitFault waits until fault returns an error that contains want, or nil if want is empty.
func waitFault(t *testing.T, fault func() error, want string) {
	t.Helper()
	wait.Until(t, fmt.Sprintf("the fault is %q", want), func() (string, bool) {
		err := fault()
		if err == nil {
			return "no fault", want == ""
		}
		return err.Error(), want != "" && strings.Contains(err.Error(), want)
	})
}

func TestUplinkFlap(t *testing.T) {
	m := newTestHost(t)
	spec := publicSpec(1)
	public := spec.PublicIPv4.String()
	link := m.ensure(1, spec)
	m.guest(1, link).static(link.Guest).serve(t, 80)
	defer m.run()()
	// The neighbor learns the address only from an announcement, because it does not ask for it.
	m.outside.run(t, "sysctl -qw net.ipv4.conf.eth0.arp_accept=1")
	waitAnnounced := func() {
		t.Helper()
		mac := strings.Fields(m.host.run(t, "ip -br link show eth0"))[2]
		wait.Until(t, "the address is announced", func() (string, bool) {
			entry := m.outside.run(t, "ip neigh show "+public)
			return entry, strings.Contains(entry, mac)
		})
		m.outside.run(t, "ip neigh flush all")
		m.outside.mustReach(t, public, 80, outside4)
	}
	for _, end := range []*namespace{m.outside, m.host} {
		end.run(t, "ip link set eth0 down")
		waitFault(t, m.net.HostFault, "uplink eth0 is down")
		m.outside.run(t, "ip neigh flush all")
		end.run(t, "ip link set eth0 up")
		waitAnnounced()
		m.host.run(t, "ip route replace default via "+outside4)
		waitFault(t, m.net.HostFault, "")
	}
	m.host.run(t, "ip link set eth0 address 02:00:00:00:00:99")
	waitAnnounced()
}

func TestFaultsOfOneVM(t *testing.T) {
	m := newTestHost(t)
	spec := publicSpec(1)
	public := spec.PublicIPv4.String()
	link := m.ensure(1, spec)
	g := m.guest(1, link).static(link.Guest)
	g.serve(t, 80)
	defer m.run()()
	fault := func() error { return m.net.Fault(1) }

	// The guest keeps its network if its namespace loses its name. The command unmounts the name and then
	// unlinks it, which fails if the repair comes in between.
	if _, err := m.host.try("ip netns delete " + m.net.namespace(1)); err != nil && !strings.Contains(err.Error(), "busy") {
		t.Fatal(err)
	}
	wait.NoError(t, "the namespace is back", func() error {
		_, err := m.host.try("ip -n " + m.net.namespace(1) + " link show tap0")
		return err
	})
	m.outside.mustReach(t, public, 80, outside4)

	const delay = "net.ipv4.neigh.eth0.proxy_delay"
	m.host.run(t, "sysctl -qw "+delay+"=80")
	wait.Until(t, "ARP replies are prompt again", func() (string, bool) {
		value := m.host.run(t, "sysctl -n "+delay)
		return value, value == "0\n"
	})

	m.host.run(t, "ip route add blackhole "+public)
	waitFault(t, fault, "another route to "+public)
	m.host.run(t, "ip route delete blackhole "+public)
	waitFault(t, fault, "")

	m.host.run(t, "ip -n "+m.net.namespace(1)+" link delete tap0")
	waitFault(t, fault, ErrUnplugged.Error())
	g.unplug()
	g.plug(link)
	if err := errors.Join(fault(), m.net.HostFault()); err != nil {
		t.Errorf("after a restart of the guest: %v", err)
	}
	m.outside.mustReach(t, public, 80, outside4)
}

func TestRepairsFollowTheLastRequest(t *testing.T) {
	m := newTestHost(t)
	m.ensure(1, publicSpec(1))
	m.ensure(2, publicSpec(2))
	standby := attachmentOf(1, publicSpec(1))
	standby.Standby = true
	m.attach(standby)
	if err := m.net.Remove(t.Context(), 2); err != nil {
		t.Fatal(err)
	}
	m.net.hostChanged.Store(true)
	m.net.repairDrift()
	if proxies := m.host.run(t, "ip neigh show proxy"); proxies != "" {
		t.Errorf("the host answers for VMs that have left: %s", proxies)
	}
	if slots, err := m.net.Slots(t.Context()); err != nil || len(slots) != 1 {
		t.Errorf("slots = %v, %v; want only 1", slots, err)
	}
}
