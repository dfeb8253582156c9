package linux

import (
	"net/netip"
	"testing"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

func TestActionForFlow(t *testing.T) {
	current, former, dead := netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.0.0.2"), netip.MustParseAddr("10.0.0.3")
	f := &network.Forwarding{Address: netip.MustParseAddr("192.0.2.100")}
	for _, protocol := range []string{"tcp", "udp"} {
		f.Ports = append(f.Ports, network.ForwardedPort{
			LoadBalancerPort: metalv1.LoadBalancerPort{Protocol: protocol, Port: 80, TargetPort: 8080},
			Backends:         []netip.Addr{current},
			Unreachable:      []netip.Addr{dead},
		})
	}
	pending := &netlink.ProtoInfoTCP{State: nl.TCP_CONNTRACK_SYN_SENT}
	open := &netlink.ProtoInfoTCP{State: nl.TCP_CONNTRACK_ESTABLISHED}
	for _, c := range []struct {
		name             string
		tcp              *netlink.ProtoInfoTCP
		backend          netip.Addr
		port, targetPort uint16
		want             flowAction
	}{
		{"handshake with a current backend", pending, current, 80, 8080, keepFlow},
		{"handshake with a former target port", pending, current, 80, 8081, deleteAfterGrace},
		{"handshake with a former backend", pending, former, 80, 8080, deleteAfterGrace},
		{"handshake with a dead backend", pending, dead, 80, 8080, deleteNow},
		{"handshake through a removed port", pending, current, 81, 8080, deleteNow},
		{"connection to a former backend", open, former, 80, 8080, keepFlow},
		{"connection to a dead backend", open, dead, 80, 8080, deleteNow},
		{"UDP to a current backend", nil, current, 80, 8080, keepFlow},
		{"UDP to a former backend", nil, former, 80, 8080, deleteNow},
	} {
		flow := &netlink.ConntrackFlow{
			Forward: netlink.IPTuple{Protocol: unix.IPPROTO_UDP, DstIP: f.Address.AsSlice(), DstPort: c.port},
			Reverse: netlink.IPTuple{SrcIP: c.backend.AsSlice(), SrcPort: c.targetPort},
		}
		if c.tcp != nil {
			flow.Forward.Protocol = unix.IPPROTO_TCP
			flow.ProtoInfo = c.tcp
		}
		if got := actionFor(flow, f); got != c.want {
			t.Errorf("%s: got action %d, want %d", c.name, got, c.want)
		}
	}
}
