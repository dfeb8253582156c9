//go:build integration

package linux

import (
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
)

func TestLostDefaultRoute(t *testing.T) {
	m := newTestHost(t)
	spec := publicSpec(1)
	link := m.ensure(1, spec)
	m.guest(1, link).static(link.Guest).serve(t, 80)
	for _, damage := range []string{"ip route del default", "ip -6 route del default; nft flush ruleset"} {
		m.net.Close()
		m.host.run(t, damage)
		m.start()
		m.ensure(1, spec)
		if m.net.HostFault() == nil || m.net.PathFault(spec) == nil {
			t.Fatalf("no fault after %s", damage)
		}
		m.outside.mustReach(t, spec.PublicIPv4.String(), 80, outside4)
	}
	if err := m.net.PathFault(meshed(metalv1.EgressMesh, 2)); err != nil {
		t.Errorf("a VM that needs no uplink: %v", err)
	}
	defer m.run()()
	m.host.run(t, "ip route add default via "+outside4)
	waitFault(t, m.net.HostFault, "")
	m.host.run(t, "ip route del default")
	waitFault(t, m.net.HostFault, "default route through eth0")
	m.host.run(t, "ip rule add lookup 7; ip route add table 7 default via "+outside4)
	waitFault(t, m.net.HostFault, "")
}

func TestHostThatNeverHadAnUplink(t *testing.T) {
	m := newTestHost(t)
	m.host.run(t, "ip route del default; ip -6 route del default")
	m.ensure(1, publicSpec(1))
	waitFault(t, m.net.HostFault, "")
	waitFault(t, func() error { return m.net.PathFault(meshed(metalv1.EgressUplink, 2)) }, "")
	waitFault(t, func() error { return m.net.PathFault(publicSpec(1)) }, "no uplink")

	m.net.Close()
	m.start()
	m.net.Uplink = "eth0"
	m.ensure(2, publicSpec(2))
	waitFault(t, func() error { return m.net.PathFault(publicSpec(2)) }, "")
}
