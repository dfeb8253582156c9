package linux

import (
	"net"
	"net/netip"
	"testing"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
)

func TestOnlyOpenConnectionsMove(t *testing.T) {
	spec := metalv1.NetworkSpec{Egress: metalv1.EgressUplink, PublicIPv4: netip.MustParseAddr("192.0.2.100")}
	client, guest := net.ParseIP("192.0.2.1"), net.ParseIP("198.18.0.2")
	for state, want := range map[uint8]bool{
		nl.TCP_CONNTRACK_SYN_SENT: false, nl.TCP_CONNTRACK_ESTABLISHED: true, nl.TCP_CONNTRACK_TIME_WAIT: false, nl.TCP_CONNTRACK_CLOSE: false,
	} {
		flow := &netlink.ConntrackFlow{
			Forward:   netlink.IPTuple{Protocol: unix.IPPROTO_TCP, SrcIP: client, SrcPort: 40000, DstIP: spec.PublicIPv4.AsSlice(), DstPort: 80},
			Reverse:   netlink.IPTuple{Protocol: unix.IPPROTO_TCP, SrcIP: guest, SrcPort: 80, DstIP: client, DstPort: 40000},
			ProtoInfo: &netlink.ProtoInfoTCP{State: state},
		}
		if _, got := connectionOf(flow, spec, nil); got != want {
			t.Errorf("a connection in state %d moves: %t, want %t", state, got, want)
		}
	}
}
