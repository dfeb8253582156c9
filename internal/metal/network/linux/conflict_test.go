//go:build integration

package linux

import (
	"errors"
	"fmt"
	"strings"
	"testing"
)

// joinLAN turns the host's uplink into a switched LAN, and returns a second host on it.
func (m *testHost) joinLAN() *testHost {
	m.t.Helper()
	n := &testHost{t: m.t, prefix: m.prefix + "n", outside: m.outside}
	n.host, n.hostPath = testNamespace(m.t, "fht"+n.prefix+"h")
	n.host.run(m.t, fmt.Sprintf(`ip link set lo up; ip link add eth0 type veth peer name eth1 netns fht%so
		ip addr add 192.0.2.11/24 dev eth0; ip link set eth0 up; ip route add default via %s`, m.prefix, outside4))
	// Only an announcement corrects the outside's neighbor cache, whose entries last for hours.
	m.outside.run(m.t, `ip link add lan address 02:00:00:00:00:01 type bridge; ip addr flush dev eth0
		sysctl -qw net.ipv4.neigh.lan.base_reachable_time_ms=36000000 net.ipv4.neigh.lan.delay_first_probe_time=36000
		ip link set eth0 master lan; ip link set eth1 master lan up
		ip addr add `+outside4+`/24 dev lan; ip link set lan up`)
	n.start()
	return n
}

func TestAddressIsTakenFromRunningVM(t *testing.T) {
	m := newTestHost(t)
	rival := m.joinLAN().host
	mac := strings.Fields(rival.run(t, "ip -brief link show eth0"))[2]
	spec := publicSpec(1)
	public := spec.PublicIPv4.String()
	link := m.ensure(1, spec)
	m.guest(1, link).static(link.Guest).serve(t, 80)
	m.outside.mustReach(t, public, 80, outside4)
	fault := func() error { return m.net.AddressFault(spec.PublicIPv4) }

	rival.run(t, "ip addr add "+public+"/24 dev eth0")
	stop := m.run()
	defer stop()
	waitFault(t, fault, public+" is in use by the machine with the MAC address "+mac)

	m.outside.run(t, "ip neigh replace "+public+" dev lan nud reachable lladdr "+mac)
	stop()
	m.net.Close()
	m.start()
	if fault() == nil {
		t.Error("a restart of metald hides the conflict")
	}
	reboot := attachmentOf(1, spec)
	reboot.Probe = true
	m.attach(reboot)
	defer m.run()()

	m.outside.mustNotReach(t, public, 80)
	rival.run(t, "ip addr del "+public+"/24 dev eth0")
	waitFault(t, fault, "")
	m.outside.mustReach(t, public, 80, outside4)
}

func TestOwnInterfacesAndMovedAddressesAreNoRivals(t *testing.T) {
	m := newTestHost(t)
	destination := m.joinLAN()
	m.host.run(t, fmt.Sprintf(`ip link add eth1 type veth peer name eth2 netns fht%so; ip link set eth1 up
		for s in forwarding=1 proxy_arp=1 accept_local=1 rp_filter=0; do sysctl -qw net.ipv4.conf.eth1.$s; done
		sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.neigh.eth1.proxy_delay=0`, m.prefix))
	m.outside.run(t, "ip link set eth2 master lan up")
	m.ensure(1, publicSpec(1))
	moved := attachmentOf(2, publicSpec(2))
	m.attach(moved)
	destination.attach(moved)
	moved.Standby = true
	m.attach(moved)
	err := m.net.shared.ifHeld(moved.Spec.PublicIPv4, func() error { return errors.New("the source sends packets for an address that has moved") })
	if err != nil {
		t.Error(err)
	}
	wantNoRival := func(h *testHost) {
		t.Helper()
		cs := claims{}
		if err := h.net.probeRound(t.Context(), cs); err != nil || len(cs) != 1 {
			t.Fatalf("got %v, %v; want one claim", cs, err)
		}
		for a, c := range cs {
			if c.rival != "" {
				t.Errorf("%s is in use by %s", a, c.rival)
			}
		}
	}
	wantNoRival(m)
	m.host.run(t, "ip link delete eth1") // To other hosts, it answers for the whole LAN.
	wantNoRival(destination)
}
