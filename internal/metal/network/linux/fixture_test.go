//go:build integration

package linux

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/net/icmp"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/testkit/wait"
)

// testHost is a namespace that simulates a host. Its uplink leads to the outside namespace.
type testHost struct {
	t             testing.TB
	net           *Network
	host, outside *namespace
	hostPath      string
	prefix        string
	baseDir       string
	resolvers     string
	metadata      metadata
	guests        map[int]*guest
}

// Addresses on the uplink.
const (
	hostUplink4, outside4 = "192.0.2.10", "192.0.2.1"
	hostUplink6, outside6 = "2001:db8:1::10", "2001:db8:1::1"
)

var (
	// firstName is random, so that names differ from those that an interrupted run has left behind.
	firstName = rand.Uint64()
	namesUsed atomic.Uint64
)

// uniqueLetters returns four letters that no other test of this process has. Random ones would sometimes collide.
func uniqueLetters() string {
	n := firstName + namesUsed.Add(1)
	b := make([]byte, 4)
	for i := range b {
		b[i] = byte('a' + n%26)
		n /= 26
	}
	return string(b)
}

// testNamespace creates a namespace that is deleted with the test.
func testNamespace(t testing.TB, name string) (*namespace, string) {
	t.Helper()
	path := filepath.Join(netnsDir, name)
	ns, err := createNamespace(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		ns.close()
		if err := removeNamespace(path); err != nil {
			t.Error(err)
		}
	})
	return ns, path
}

// run runs a command in the namespace.
func (n *namespace) run(t testing.TB, command string) string {
	t.Helper()
	out, err := n.try(command)
	if err != nil {
		t.Fatalf("%s: %v\n%s", command, err, out)
	}
	return out
}

func (n *namespace) try(command string) (string, error) {
	var out []byte
	err := n.do(func() (err error) {
		out, err = exec.Command("sh", "-ec", command).Output()
		return err
	})
	if failed, ok := errors.AsType[*exec.ExitError](err); ok {
		err = fmt.Errorf("%w: %s", err, failed.Stderr)
	}
	return string(out), err
}

func newTestHost(t testing.TB) *testHost {
	t.Helper()
	if t, ok := t.(*testing.T); ok {
		// Hosts are isolated from each other.
		t.Parallel()
	}
	m := &testHost{t: t, prefix: "t" + uniqueLetters(), baseDir: t.TempDir(), guests: map[int]*guest{}}
	m.host, m.hostPath = testNamespace(t, "fht"+m.prefix+"h")
	m.outside, _ = testNamespace(t, "fht"+m.prefix+"o")
	m.host.run(t, fmt.Sprintf(`ip link set lo up
		ip link add eth0 type veth peer name eth0 netns fht%so
		sysctl -qw net.ipv6.conf.eth0.accept_dad=0
		ip addr add %s/24 dev eth0; ip addr add %s/64 dev eth0 nodad; ip link set eth0 up`, m.prefix, hostUplink4, hostUplink6))
	m.outside.run(t, fmt.Sprintf(`ip link set lo up
		sysctl -qw net.ipv6.conf.eth0.accept_dad=0
		ip addr add %s/24 dev eth0; ip addr add %s/64 dev eth0 nodad; ip link set eth0 up`, outside4, outside6))
	m.host.run(t, fmt.Sprintf(`ip route add default via %s; ip -6 route add default via %s`, outside4, outside6))
	m.start()
	return m
}

// neighbor creates a second host connected to the same outside namespace.
func (m *testHost) neighbor() *testHost {
	m.t.Helper()
	n := &testHost{t: m.t, prefix: m.prefix + "n", outside: m.outside, guests: map[int]*guest{}}
	n.host, n.hostPath = testNamespace(m.t, "fht"+n.prefix+"h")
	n.host.run(m.t, fmt.Sprintf(`ip link set lo up
		ip link add eth0 type veth peer name eth1 netns fht%so
		sysctl -qw net.ipv6.conf.eth0.accept_dad=0
		ip addr add 198.51.100.10/24 dev eth0; ip addr add 2001:db8:2::10/64 dev eth0 nodad; ip link set eth0 up`, m.prefix))
	m.outside.run(m.t, `sysctl -qw net.ipv6.conf.eth1.accept_dad=0 net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
		ip addr add 198.51.100.1/24 dev eth1; ip addr add 2001:db8:2::1/64 dev eth1 nodad; ip link set eth1 up`)
	n.host.run(m.t, `ip route add default via 198.51.100.1; ip -6 route add default via 2001:db8:2::1`)
	n.start()
	return n
}

// start creates a new Network, as a metald restart would.
func (m *testHost) start() {
	m.t.Helper()
	n, err := New(m.config())
	if err != nil {
		m.t.Fatal(err)
	}
	m.net = n
	m.t.Cleanup(func() { n.Close() })
}

func (m *testHost) config() Config {
	c := Config{Prefix: m.prefix, Host: m.hostPath, BaseDir: m.baseDir, Resolvers: m.resolvers, HostCacheTTL: 1, Log: slog.New(slog.DiscardHandler)}
	if m.metadata.served != nil {
		c.Metadata = m.metadata
	}
	return c
}

func (m *testHost) ensure(slot int, spec metalv1.NetworkSpec) network.Link {
	m.t.Helper()
	return m.attach(attachmentOf(slot, spec))
}

func (m *testHost) attach(a network.Attachment) network.Link {
	m.t.Helper()
	m.t.Cleanup(func() {
		n, err := New(m.config())
		if err != nil {
			m.t.Fatal(err)
		}
		defer n.Close()
		if err := n.Remove(context.Background(), a.Slot); err != nil {
			m.t.Error(err)
		}
	})
	link, err := m.net.Ensure(m.t.Context(), a)
	if err != nil {
		m.t.Fatal(err)
	}
	return link
}

func attachmentOf(slot int, spec metalv1.NetworkSpec) network.Attachment {
	return network.Attachment{ID: fmt.Sprintf("vm-%d", slot), Slot: slot, MAC: fmt.Sprintf("52:54:00:00:%02x:%02x", slot>>8, slot&255), UID: 200000 + slot, Spec: spec}
}

// guest simulates a VM: a namespace whose frames are relayed to and from the tap device.
type guest struct {
	*namespace
	t testing.TB
	// unplug ends the relay.
	unplug func()
}

func (m *testHost) guest(slot int, link network.Link) *guest {
	m.t.Helper()
	ns, _ := testNamespace(m.t, fmt.Sprintf("fht%sg%d", m.prefix, slot))
	ns.run(m.t, fmt.Sprintf(`ip link set lo up
		ip tuntap add eth0 mode tap multi_queue
		sysctl -qw net.ipv6.conf.eth0.accept_dad=0 net.ipv6.conf.eth0.accept_ra=0
		ip link set eth0 address %s mtu %d up`, link.Guest.MAC, link.MTU))
	g := &guest{namespace: ns, t: m.t}
	g.plug(link)
	return g
}

// plug relays frames between the guest and a VM's tap device.
func (g *guest) plug(link network.Link) {
	g.t.Helper()
	of, err := openNamespace(link.Namespace)
	if err != nil {
		g.t.Fatal(err)
	}
	defer of.close()
	a, b := openTap(g.t, of, link.Tap), openTap(g.t, g.namespace, "eth0")
	relay := func(to, from *os.File) {
		frame := make([]byte, 65536)
		for {
			n, err := from.Read(frame)
			if errors.Is(err, os.ErrClosed) {
				return
			}
			if err == nil {
				_, _ = to.Write(frame[:n])
			} else if errors.Is(err, unix.EBADFD) {
				return
			}
		}
	}
	go relay(a, b)
	go relay(b, a)
	g.unplug = func() { a.Close(); b.Close() }
	g.t.Cleanup(g.unplug)
}

func openTap(t testing.TB, ns *namespace, name string) *os.File {
	t.Helper()
	var f *os.File
	// A device that was just closed stays busy while a forked child has yet to exec.
	wait.NoError(t, name+" is free", func() error {
		return ns.do(func() (err error) {
			f, err = tapFile(name)
			return err
		})
	})
	return f
}

// tapFile opens a tap device in the current thread's namespace.
func tapFile(name string) (*os.File, error) {
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	if err := attachTap(fd, name); err != nil {
		_ = unix.Close(fd)
		return nil, err
	}
	return os.NewFile(uintptr(fd), name), nil
}

func attachTap(fd int, name string) error {
	req, err := unix.NewIfreq(name)
	if err != nil {
		return err
	}
	req.SetUint16(unix.IFF_TAP | unix.IFF_NO_PI | unix.IFF_MULTI_QUEUE)
	return unix.IoctlIfreq(fd, unix.TUNSETIFF, req)
}

// static applies a static network configuration.
func (g *guest) static(c network.GuestConfig) *guest {
	g.t.Helper()
	for _, a := range c.Addresses {
		g.run(g.t, fmt.Sprintf("ip addr add %s dev eth0 nodad", a))
	}
	for _, via := range c.Gateways {
		g.run(g.t, fmt.Sprintf("ip route add default via %s dev eth0", via))
	}
	for _, r := range c.Routes {
		g.run(g.t, fmt.Sprintf("ip route add %s via %s dev eth0", r.To, r.Via))
	}
	return g
}

// serve runs a TCP server that sends the client's address and then echoes.
func (n *namespace) serve(t testing.TB, port int) {
	t.Helper()
	var l net.Listener
	err := n.do(func() (err error) {
		l, err = net.Listen("tcp", fmt.Sprintf(":%d", port))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				source, _ := netip.ParseAddrPort(c.RemoteAddr().String())
				fmt.Fprintln(c, source.Addr().Unmap())
				_, _ = io.Copy(c, c)
			}()
		}
	}()
}

// observedSource connects to a server and returns the source address that it saw.
func (n *namespace) observedSource(address string, port int) (string, error) {
	c, source, err := n.connect(address, port)
	if err == nil {
		c.Close()
	}
	return source, err
}

func (n *namespace) connect(address string, port int) (net.Conn, string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), wait.Timeout)
	defer cancel()
	c, err := n.dial(ctx, "tcp", net.JoinHostPort(address, fmt.Sprint(port)))
	if err != nil {
		return nil, "", err
	}
	_ = c.SetDeadline(time.Now().Add(wait.Timeout))
	source, err := bufio.NewReaderSize(c, 64).ReadString('\n')
	return c, strings.TrimSpace(source), err
}

// mustReach checks that address:port is reachable and, unless source is empty, sees that source
// address.
func (n *namespace) mustReach(t testing.TB, address string, port int, source string) {
	t.Helper()
	got, err := n.observedSource(address, port)
	if err != nil || source != "" && got != source {
		t.Errorf("%s port %d: source = %q, %v; want %q", address, port, got, err, source)
	}
}

// dropTimeout is how long to wait before concluding that a packet was dropped.
const dropTimeout = 1500 * time.Millisecond

// mustNotReach checks that address:port is unreachable.
func (n *namespace) mustNotReach(t testing.TB, address string, port int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), dropTimeout)
	defer cancel()
	c, err := n.dial(ctx, "tcp", net.JoinHostPort(address, fmt.Sprint(port)))
	if err == nil {
		c.Close()
		t.Errorf("%s port %d is reachable, want blocked", address, port)
	}
}

// ping sends an echo request and waits for the reply.
func (n *namespace) ping(to string, timeout time.Duration) error {
	a := netip.MustParseAddr(to)
	kind, protocol := "ip4:icmp", 1
	var m icmp.Message
	m.Type, m.Body = ipv4.ICMPTypeEcho, &icmp.Echo{ID: rand.IntN(1 << 16), Data: []byte("freehold")}
	if a.Is6() {
		kind, protocol, m.Type = "ip6:ipv6-icmp", 58, ipv6.ICMPTypeEchoRequest
	}
	return n.do(func() error {
		c, err := icmp.ListenPacket(kind, "")
		if err != nil {
			return err
		}
		defer c.Close()
		b, err := m.Marshal(nil)
		if err != nil {
			return err
		}
		if _, err := c.WriteTo(b, &net.IPAddr{IP: a.AsSlice()}); err != nil {
			return err
		}
		_ = c.SetReadDeadline(time.Now().Add(timeout))
		for {
			b := make([]byte, 1500)
			size, from, err := c.ReadFrom(b)
			if err != nil {
				return err
			}
			reply, err := icmp.ParseMessage(protocol, b[:size])
			if err != nil {
				continue
			}
			if echo, ok := reply.Body.(*icmp.Echo); ok && reply.Type != m.Type && echo.ID == m.Body.(*icmp.Echo).ID && from.String() == to {
				return nil
			}
		}
	})
}
