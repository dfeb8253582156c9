//go:build integration

package linux

import (
	"encoding/hex"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// bridgeUplink moves the host's uplink into the bridge br0.
const bridgeUplink = `ip link add br0 type bridge; ip addr flush eth0; ip link set eth0 master br0; ip link set br0 up
	ip addr add ` + hostUplink4 + `/24 dev br0; ip route add default via ` + outside4

// bridgedGuest returns a guest on br0 with the address 192.0.2.20N, where N is slot.
func (m *testHost) bridgedGuest(slot, vlan int) *guest {
	m.t.Helper()
	want := attachmentOf(slot, metalv1.NetworkSpec{Egress: metalv1.EgressNone})
	want.Bridged = []metalv1.BridgedNIC{{Index: 2, Bridge: "br0", VLAN: vlan}}
	link := m.attach(want)
	routed := openTap(m.t, m.net.attachment(slot).ns, link.Tap)
	m.t.Cleanup(func() { routed.Close() })
	g := m.guest(slot, network.Link{Namespace: link.HostNamespace, Tap: link.BridgedTaps[2], MTU: 1500, Guest: link.Guest})
	g.run(m.t, fmt.Sprintf("ip addr add 192.0.2.20%d/24 dev eth0", slot))
	g.serve(m.t, 80)
	return g
}

// packetSocket opens a socket for the frames of eth0.
func (n *namespace) packetSocket(t *testing.T) (f *os.File) {
	v, err := n.view()
	pathtest.Must(t, err)
	defer v.Close()
	pathtest.Must(t, n.do(func() error {
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		f = os.NewFile(uintptr(fd), "packets")
		return unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: bigEndian(unix.ETH_P_ALL), Ifindex: v.index("eth0")})
	}))
	return f
}

// checkFrames sends one frame of each kind, and requires exactly the kinds in want to arrive.
func checkFrames(t *testing.T, from, to *namespace, want ...string) {
	t.Helper()
	sender, receiver := from.packetSocket(t), to.packetSocket(t)
	defer sender.Close()
	defer receiver.Close()
	for kind, header := range map[string]string{
		"broadcast": "ffffffffffff%s", "multicast": "01005e0000fb%s", "stp": "0180c2000000%s", "pvst": "01000ccccccd%s",
		"vlan10": "ffffffffffff%s8100000a", "vlan20": "ffffffffffff%s81000014", "double": "ffffffffffff%s8100000a81000014", "qinq": "ffffffffffff%s88a80014",
	} {
		frame, _ := hex.DecodeString(fmt.Sprintf(header, "020000000099") + "88b5")
		_, err := sender.Write(fmt.Appendf(frame, "%60s", "kind="+kind))
		pathtest.Must(t, err)
	}
	var got []string
	frame := make([]byte, 2000)
	pathtest.Must(t, receiver.SetReadDeadline(time.Now().Add(wait.Timeout)))
	for complete := false; ; {
		if !complete && len(got) == len(want) {
			complete = true
			pathtest.Must(t, receiver.SetReadDeadline(time.Now().Add(dropTimeout)))
		}
		size, err := receiver.Read(frame)
		if err != nil {
			break
		}
		if _, kind, ok := strings.Cut(string(frame[:size]), "kind="); ok {
			got = append(got, kind)
		}
	}
	slices.Sort(got)
	if !slices.Equal(got, want) {
		t.Errorf("the frames %v arrived, want %v", got, want)
	}
}

func TestBridgedNIC(t *testing.T) {
	m := newTestHost(t)
	m.host.run(t, "ip link set eth0 address fe:ff:00:00:00:01 mtu 9000; "+bridgeUplink)
	g := m.bridgedGuest(1, 0)
	if got := m.host.run(t, "ip link show br0"); !strings.Contains(got, "fe:ff:00:00:00:01") || !strings.Contains(got, "mtu 9000") {
		t.Errorf("the port changed the bridge: %s", got)
	}
	m.outside.mustReach(t, "192.0.2.201", 80, outside4)
	checkFrames(t, g.namespace, m.outside, "broadcast", "multicast")
	checkFrames(t, m.outside, g.namespace, "broadcast", "multicast")

	spec := publicSpec(2)
	link := m.ensure(2, spec)
	routed := m.guest(2, link).static(link.Guest)
	routed.serve(t, 80)
	routed.mustReach(t, "192.0.2.201", 80, spec.PublicIPv4.String())
	g.mustReach(t, spec.PublicIPv4.String(), 80, "192.0.2.201")
	m.outside.mustReach(t, spec.PublicIPv4.String(), 80, outside4)

	tagged := m.bridgedGuest(3, 10)
	waitFault(t, func() error { return m.net.Fault(3) }, "turn on its VLAN filtering")
	checkFrames(t, tagged.namespace, m.outside)

	m.ensure(1, metalv1.NetworkSpec{Egress: metalv1.EgressNone})
	pathtest.Must(t, m.net.Remove(t.Context(), 3))
	if left := m.host.run(t, "ip -br link show type tun"); left != "" {
		t.Errorf("ports remain: %s", left)
	}
}
