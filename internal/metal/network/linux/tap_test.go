//go:build integration

package linux

import (
	"io"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestMSSIsClamped(t *testing.T) {
	m := newTestHost(t)
	link := m.ensure(1, meshed(metalv1.EgressUplink, 1))
	link.MTU = 1500 // as a container in the guest assumes
	g := m.guest(1, link).static(link.Guest)
	m.outside.run(t, `nft 'table inet t { chain c { type filter hook input priority 0;
		icmp type destination-unreachable drop; icmpv6 type packet-too-big drop; }; }'`)
	m.outside.serve(t, 7)
	for _, address := range []string{outside4, outside6} {
		c, _, err := g.connect(address, 7)
		pathtest.Must(t, err)
		defer c.Close()
		data := make([]byte, 8<<10)
		_, err = c.Write(data)
		pathtest.Must(t, err)
		if _, err := io.ReadFull(c, data); err != nil {
			t.Fatalf("download from %s: %v", address, err)
		}
	}
}

func TestSingleQueueTapIsReplacedOnlyWhenUnused(t *testing.T) {
	m := newTestHost(t)
	spec := metalv1.NetworkSpec{Egress: metalv1.EgressUplink}
	ns, err := createNamespace(m.net.path(1))
	pathtest.Must(t, err)
	defer ns.close()
	ns.run(t, "ip tuntap add tap0 mode tap user 200001")
	var tap *os.File
	pathtest.Must(t, ns.do(func() (err error) {
		if tap, err = os.OpenFile("/dev/net/tun", os.O_RDWR, 0); err != nil {
			return err
		}
		request, _ := unix.NewIfreq(tapName)
		request.SetUint16(unix.IFF_TAP | unix.IFF_NO_PI)
		return unix.IoctlIfreq(int(tap.Fd()), unix.TUNSETIFF, request)
	}))
	defer tap.Close()
	replaced := func() (string, bool) {
		m.ensure(1, spec)
		out := ns.run(t, "ip -d link show tap0")
		return out, strings.Contains(out, "multi_queue")
	}
	for _, state := range []string{"down", "up"} {
		ns.run(t, "ip link set tap0 "+state)
		if out, ok := replaced(); ok {
			t.Fatalf("replaced a device that was %s and in use: %s", state, out)
		}
	}
	tap.Close()
	wait.Until(t, "the device is replaced", replaced)
}
