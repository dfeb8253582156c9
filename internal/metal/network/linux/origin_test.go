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
	for _, test := range []struct {
		slot   int
		source string
		want   bool
	}{
		{2, bridged4, true}, {2, bridged6, true}, {1, bridged4, false}, {2, outside4, false}, {2, "203.0.113.1", false},
	} {
		if got, err := m.net.IsBehindPort(test.slot, addr(test.source)); err != nil || got != test.want {
			t.Errorf("IsBehindPort(%d, %s) = %v, %v; want %v", test.slot, test.source, got, err, test.want)
		}
	}
}
