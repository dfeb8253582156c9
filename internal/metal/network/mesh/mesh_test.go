//go:build integration

package mesh

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "mesh-run" {
		os.Exit(Main(os.Args[2:], os.Stdout, os.Stderr))
	}
	os.Exit(m.Run())
}

// site is a namespace that simulates a mesh host.
type site struct {
	t        *testing.T
	ns       netns.NsHandle
	mesh     *Mesh
	underlay netip.Addr
	inner4   netip.Addr
	inner6   netip.Addr
}

func letters(n int) string {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte('a' + rand.IntN(26))
	}
	return string(b)
}

// in runs f in the site's namespace.
func (s *site) in(f func() error) {
	s.t.Helper()
	failed := make(chan error, 1)
	go func() {
		runtime.LockOSThread() // the thread ends with the goroutine
		if err := netns.Set(s.ns); err != nil {
			failed <- err
			return
		}
		failed <- f()
	}()
	if err := <-failed; err != nil {
		s.t.Fatal(err)
	}
}

// sites returns two hosts connected by a veth pair.
func sites(t *testing.T) (a, b *site) {
	t.Helper()
	newSite := func(n int) *site {
		s := &site{
			t: t, underlay: netip.MustParseAddr(fmt.Sprintf("192.0.2.%d", n)),
			inner4: netip.MustParseAddr(fmt.Sprintf("100.64.%d.1", n)), inner6: netip.MustParseAddr(fmt.Sprintf("fd00:%d::1", n)),
		}
		s.ns = testkit.Namespace(t, "t-mesh-"+letters(6))
		s.open(t.TempDir(), "t"+letters(6))
		return s
	}
	a, b = newSite(1), newSite(2)
	a.in(func() error {
		return netlink.LinkAdd(&netlink.Veth{Name: "eth0", PeerName: "eth0", PeerNamespace: netlink.NsFd(b.ns)})
	})
	for _, s := range []*site{a, b} {
		s.in(func() error {
			lo, err := netlink.LinkByName("lo")
			if err != nil {
				return err
			}
			link, err := netlink.LinkByName("eth0")
			if err != nil {
				return err
			}
			return errors.Join(address(link, s.underlay.String()+"/24"), address(lo, s.inner4.String()+"/32"), address(lo, s.inner6.String()+"/128"))
		})
		t.Cleanup(func() {
			s.in(func() error { return s.mesh.Ensure(t.Context(), nil) })
		})
	}
	return a, b
}

// open creates a new Mesh, as a daemon restart would.
func (s *site) open(base, device string) {
	s.t.Helper()
	m, err := New(Config{BaseDir: base, Device: device, Port: 51820, Command: []string{os.Args[0], "mesh-run"}})
	if err != nil {
		s.t.Fatal(err)
	}
	s.mesh = m
}

func address(link netlink.Link, text string) error {
	a, err := netlink.ParseAddr(text)
	if err != nil {
		return err
	}
	const nodad = 0x02
	a.Flags = nodad
	if err := netlink.AddrAdd(link, a); err != nil {
		return err
	}
	return netlink.LinkSetUp(link)
}

// peer returns the site's peer entry.
func (s *site) peer() metalv1.Peer {
	return metalv1.Peer{
		Node: s.underlay.String(), PublicKey: s.mesh.PublicKey(), Endpoint: netip.AddrPortFrom(s.underlay, 51820).String(),
		AllowedPrefixes: []netip.Prefix{netip.PrefixFrom(s.inner4, 24).Masked(), netip.PrefixFrom(s.inner6, 64).Masked()},
	}
}

func (s *site) ensure(peers ...metalv1.Peer) {
	s.t.Helper()
	s.in(func() error { return s.mesh.Ensure(s.t.Context(), peers) })
}

// echo starts an echo server and returns its address.
func (s *site) echo(at netip.Addr) string {
	s.t.Helper()
	var l net.Listener
	s.in(func() (err error) {
		l, err = net.Listen("tcp", net.JoinHostPort(at.String(), "0"))
		return err
	})
	s.t.Cleanup(func() { l.Close() })
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() { _, _ = io.Copy(c, c); c.Close() }()
		}
	}()
	return l.Addr().String()
}

// dial connects from the given source address.
func (s *site) dial(from netip.Addr, to string, timeout time.Duration) (c net.Conn, err error) {
	s.t.Helper()
	s.in(func() error {
		c, err = (&net.Dialer{Timeout: timeout, LocalAddr: &net.TCPAddr{IP: from.AsSlice()}}).Dial("tcp", to)
		return nil
	})
	return c, err
}

func checkEcho(t *testing.T, c net.Conn, word string) {
	t.Helper()
	_ = c.SetDeadline(time.Now().Add(wait.Timeout))
	if _, err := fmt.Fprintln(c, word); err != nil {
		t.Fatal(err)
	}
	if line, err := bufio.NewReader(c).ReadString('\n'); strings.TrimSpace(line) != word {
		t.Fatalf("echo = %q, want %q: %v", line, word, err)
	}
}

func TestHostsReachEachOther(t *testing.T) {
	a, b := sites(t)
	a.ensure(b.peer())
	b.ensure(a.peer())
	for _, way := range []struct{ from, to netip.Addr }{{a.inner4, b.inner4}, {a.inner6, b.inner6}} {
		c, err := a.dial(way.from, b.echo(way.to), wait.Timeout)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		checkEcho(t, c, "hello")
	}
}

func TestConnectionsSurviveRestartAndPeerChanges(t *testing.T) {
	a, b := sites(t)
	a.ensure(b.peer())
	b.ensure(a.peer())
	c, err := a.dial(a.inner4, b.echo(b.inner4), wait.Timeout)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	checkEcho(t, c, "before")
	index := func() (n int) {
		a.in(func() error {
			link, err := netlink.LinkByName(a.mesh.Device)
			if err == nil {
				n = link.Attrs().Index
			}
			return err
		})
		return n
	}
	first := index()
	key := a.mesh.PublicKey()
	a.open(a.mesh.BaseDir, a.mesh.Device)
	if a.mesh.PublicKey() != key {
		t.Error("key changed after a restart")
	}
	other := metalv1.Peer{Node: "c", PublicKey: "aGVsbG8gd29ybGQgaGVsbG8gd29ybGQgaGVsbG8gMDA=", AllowedPrefixes: []netip.Prefix{netip.MustParsePrefix("100.64.9.0/24")}}
	a.ensure(b.peer(), other)
	checkEcho(t, c, "after a restart, with another peer")
	a.ensure(b.peer())
	checkEcho(t, c, "without the other peer")
	if index() != first {
		t.Error("interface was recreated")
	}
}

func TestRemovePeer(t *testing.T) {
	a, b := sites(t)
	a.ensure(b.peer())
	b.ensure(a.peer())
	to := b.echo(b.inner4)
	c, err := a.dial(a.inner4, to, wait.Timeout)
	if err != nil {
		t.Fatal(err)
	}
	c.Close()
	b.ensure(metalv1.Peer{Node: "c", PublicKey: "aGVsbG8gd29ybGQgaGVsbG8gd29ybGQgaGVsbG8gMDA=", AllowedPrefixes: a.peer().AllowedPrefixes})
	if c, err := a.dial(a.inner4, to, 2*time.Second); err == nil {
		c.Close()
		t.Error("removed peer can still connect")
	}
	// The prefixes can move back to the original peer.
	b.ensure(a.peer())
	c, err = a.dial(a.inner4, to, wait.Timeout)
	if err != nil {
		t.Fatal(err)
	}
	c.Close()
}

func TestNoPeersDeletesInterface(t *testing.T) {
	a, b := sites(t)
	a.ensure()
	a.ensure(b.peer())
	socket := filepath.Join("/var/run/wireguard", a.mesh.Device+".sock")
	_, err := os.Stat(socket)
	userSpace := err == nil
	a.ensure()
	a.in(func() error {
		if link, err := findLink(a.mesh.Device); err != nil || link != nil {
			return fmt.Errorf("%v, %w", link, err)
		}
		return nil
	})
	if !userSpace {
		return // kernel WireGuard has no process
	}
	wait.Until(t, "the mesh process removes its socket", func() (string, bool) {
		_, err := os.Stat(socket)
		return fmt.Sprintf("stat %s: %v", socket, err), errors.Is(err, fs.ErrNotExist)
	})
}

func TestDeletedInterfaceIsRecreated(t *testing.T) {
	a, b := sites(t)
	a.ensure(b.peer())
	b.ensure(a.peer())
	to := b.echo(b.inner4)
	a.in(func() error {
		link, err := netlink.LinkByName(a.mesh.Device)
		if err != nil {
			return err
		}
		return netlink.LinkDel(link)
	})
	a.ensure(b.peer())
	c, err := a.dial(a.inner4, to, wait.Timeout)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	checkEcho(t, c, "again")
}
