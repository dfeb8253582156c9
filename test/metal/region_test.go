//go:build integration

// Package metal tests metald as its users meet it: the real program, real QEMU, real guests, real packets. Everything is in
// network namespaces that the test makes: a world with servers in it, and hosts whose uplinks end there.
package metal

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"

	"freehold.dev/freehold/internal/testkit"
)

// region is a world with hosts in it.
type region struct {
	t       testing.TB
	world   *space
	images  *imageServer
	hosts   int
	bridges netlink.Link
}

// Addresses of the world's own side, and the prefixes that its hosts are in.
const (
	world4, world6 = "192.0.2.1", "2001:db8:1::1"
	worldPrefix4   = "192.0.2.0/24"
)

// space is a network namespace of the test's.
type space struct {
	handle netns.NsHandle
}

func letters(n int) string {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte('a' + rand.IntN(26))
	}
	return string(b)
}

// newSpace makes a namespace that is gone after the test.
func newSpace(t testing.TB, purpose string) *space {
	t.Helper()
	s := &space{handle: testkit.Namespace(t, "t-"+purpose+"-"+letters(5))}
	err := s.in(func() error {
		lo, err := netlink.LinkByName("lo")
		if err != nil {
			return err
		}
		return netlink.LinkSetUp(lo)
	})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// in runs f inside the namespace.
func (s *space) in(f func() error) error {
	failed := make(chan error, 1)
	go func() {
		runtime.LockOSThread()
		if err := netns.Set(s.handle); err != nil {
			failed <- err
			return
		}
		failed <- f()
	}()
	return <-failed
}

// dial connects from inside the namespace.
func (s *space) dial(ctx context.Context, network, address string) (conn net.Conn, err error) {
	err = s.in(func() error {
		conn, err = (&net.Dialer{Timeout: 10 * time.Second}).DialContext(ctx, network, address)
		return err
	})
	return conn, err
}

// client makes requests from inside the namespace, each on a connection of its own.
func (s *space) client() *http.Client {
	return &http.Client{Timeout: 20 * time.Second, Transport: &http.Transport{DialContext: s.dial, DisableKeepAlives: true}}
}

func (s *space) listen(t testing.TB, address string) (l net.Listener) {
	t.Helper()
	err := s.in(func() (err error) {
		l, err = net.Listen("tcp", address)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	return l
}

// newRegion makes a world with an image server and an echo of callers' addresses.
func newRegion(t testing.TB) *region {
	t.Helper()
	r := &region{t: t, world: newSpace(t, "world")}
	err := r.world.in(func() error {
		if err := netlink.LinkAdd(&netlink.Bridge{LinkAttrs: netlink.LinkAttrs{Name: "br0"}}); err != nil {
			return err
		}
		var err error
		if r.bridges, err = netlink.LinkByName("br0"); err != nil {
			return err
		}
		return configure(r.bridges, world4+"/24", world6+"/64")
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, address := range []string{world4, world6} {
		serve(t, r.world.listen(t, net.JoinHostPort(address, "80")), http.HandlerFunc(func(w http.ResponseWriter, q *http.Request) {
			_, _ = io.WriteString(w, "hello "+q.RemoteAddr)
		}))
	}
	r.images = newImageServer(t, r.world)
	return r
}

func serve(t testing.TB, l net.Listener, h http.Handler) {
	t.Helper()
	server := &http.Server{Handler: h}
	go func() { _ = server.Serve(l) }()
	t.Cleanup(func() { _ = server.Close() })
}

// configure gives a link addresses that are good at once, and sets it up.
func configure(link netlink.Link, addresses ...string) error {
	for _, a := range addresses {
		address, err := netlink.ParseAddr(a)
		if err != nil {
			return err
		}
		const nodad = 0x02
		address.Flags = nodad
		if err := netlink.AddrAdd(link, address); err != nil {
			return fmt.Errorf("address %s: %w", a, err)
		}
	}
	return netlink.LinkSetUp(link)
}

// newHostSpace makes a namespace that is a host's, with an uplink to the world.
func (r *region) newHostSpace() (s *space, address netip.Addr) {
	r.t.Helper()
	r.hosts++
	s = newSpace(r.t, "host")
	ours := fmt.Sprintf("up%d", r.hosts)
	address = netip.MustParseAddr(fmt.Sprintf("192.0.2.%d", 10+r.hosts))
	err := r.world.in(func() error {
		pair := &netlink.Veth{
			LinkAttrs: netlink.LinkAttrs{Name: ours, MasterIndex: r.bridges.Attrs().Index},
			PeerName:  "eth0", PeerNamespace: netlink.NsFd(s.handle),
		}
		if err := netlink.LinkAdd(pair); err != nil {
			return err
		}
		link, err := netlink.LinkByName(ours)
		if err != nil {
			return err
		}
		return netlink.LinkSetUp(link)
	})
	if err == nil {
		err = s.in(func() error {
			link, err := netlink.LinkByName("eth0")
			if err != nil {
				return err
			}
			if err := configure(link, address.String()+"/24", fmt.Sprintf("2001:db8:1::%x/64", 10+r.hosts)); err != nil {
				return err
			}
			for _, gateway := range []string{world4, world6} {
				if err := netlink.RouteAdd(&netlink.Route{LinkIndex: link.Attrs().Index, Gw: net.ParseIP(gateway)}); err != nil {
					return fmt.Errorf("route by %s: %w", gateway, err)
				}
			}
			return nil
		})
	}
	if err != nil {
		r.t.Fatal(err)
	}
	return s, address
}

// imageServer serves the guest's files in the world.
type imageServer struct {
	url     string
	digests map[string]string
	mu      sync.Mutex
	served  map[string]int
}

func guestFolder(t testing.TB) string {
	t.Helper()
	folder := os.Getenv("FREEHOLD_GUEST")
	if folder == "" {
		t.Fatal("FREEHOLD_GUEST is not set: make guest builds the guest of these tests, tools/need.sh guest tells its folder")
	}
	return folder
}

func newImageServer(t testing.TB, world *space) *imageServer {
	t.Helper()
	folder := guestFolder(t)
	s := &imageServer{digests: map[string]string{}, served: map[string]int{}}
	sums, err := os.ReadFile(filepath.Join(folder, "SHA256SUMS"))
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(sums)) {
		if fields := strings.Fields(line); len(fields) == 2 {
			s.digests[strings.TrimPrefix(fields[1], "*")] = fields[0]
		}
	}
	files := http.FileServer(http.Dir(folder))
	l := world.listen(t, net.JoinHostPort(world4, "0"))
	serve(t, l, http.HandlerFunc(func(w http.ResponseWriter, q *http.Request) {
		s.mu.Lock()
		s.served[strings.TrimPrefix(q.URL.Path, "/")]++
		s.mu.Unlock()
		files.ServeHTTP(w, q)
	}))
	s.url = "http://" + l.Addr().String()
	return s
}

// source describes one of the guest's files, by a URL that is signed anew each time.
func (s *imageServer) source(name string) map[string]any {
	return map[string]any{"url": fmt.Sprintf("%s/%s?signature=%s", s.url, name, secretOf("signature")), "sha256": s.digests[name]}
}

// secretOf is a value that is nowhere to be seen.
func secretOf(what string) string {
	sum := sha256.Sum256([]byte(what + letters(8)))
	return "SECRET" + hex.EncodeToString(sum[:8])
}

func binary(t testing.TB, name string) string {
	t.Helper()
	folder := os.Getenv("FREEHOLD_BIN")
	if folder == "" {
		t.Fatal("FREEHOLD_BIN is not set: make build builds the programs; it names their folder")
	}
	return filepath.Join(folder, name)
}

// start runs a program inside the namespace.
func (s *space) start(cmd *exec.Cmd) error { return s.in(cmd.Start) }
