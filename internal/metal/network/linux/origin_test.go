//go:build integration

package linux

import (
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
)

func TestOriginsOfConnectionsToTheHost(t *testing.T) {
	m := newTestHost(t)
	m.host.run(t, bridgeUplink+"; ip addr add "+hostUplink6+"/64 dev br0 nodad; ip -6 route replace default via "+outside6+" dev br0")
	m.net.ManagementPorts = []uint16{9000}
	m.host.serve(t, 9000)

	routed := m.boot(1, metalv1.NetworkSpec{Egress: metalv1.EgressUplink, ManagementAccess: true})
	link := m.net.LinkAddresses(1)
	routed.mustReach(t, hostUplink4, 9000, link[0].String())
	routed.mustReach(t, hostUplink6, 9000, link[1].String())

	const bridged4, bridged6 = "192.0.2.202", "2001:db8:1::202"
	bridged := m.bridgedGuest(2, 0)
	bridged.run(t, "ip link set eth0 address 02:00:00:00:00:77; ip addr add "+bridged6+"/64 dev eth0 nodad")
	bridged.mustReach(t, hostUplink4, 9000, bridged4)
	bridged.mustReach(t, hostUplink6, 9000, bridged6)
	m.outside.mustReach(t, hostUplink4, 9000, outside4)
	// The guest has claimed the IP address of a machine behind the router, and the MAC address of one on another link.
	const behindRouter, onOtherLink = "203.0.113.2", "198.51.100.2"
	m.host.run(t, "ip neigh add "+behindRouter+" lladdr 02:00:00:00:00:77 dev br0")
	m.host.run(t, "ip link add other type veth; ip link set other up; ip addr add 198.51.100.1/24 dev other")
	m.host.run(t, "ip neigh add "+onOtherLink+" lladdr 02:00:00:00:00:77 dev other")
	for _, test := range []struct {
		slot   int
		source string
		want   bool
	}{
		{2, bridged4, true}, {2, bridged6, true}, {1, bridged4, false}, {2, outside4, false}, {2, "203.0.113.1", false},
		{2, behindRouter, false}, {2, onOtherLink, false},
	} {
		if got, err := m.net.IsBehindPort(test.slot, addr(test.source)); err != nil || got != test.want {
			t.Errorf("IsBehindPort(%d, %s) = %v, %v; want %v", test.slot, test.source, got, err, test.want)
		}
	}
}
