//go:build integration

// Package metal tests the metald binary end to end, with real QEMU guests. Each test creates
// network namespaces for its hosts and for the external network that their uplinks connect to.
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
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/proctest"
)

// region is an external network and the hosts attached to it.
type region struct {
	t       testing.TB
	outside *namespace
	images  *imageServer
	hosts   int
	bridge  netlink.Link
	// pki is the certificate directory that the hosts share, if any.
	pki string
}

// Addresses of the external servers, and the prefix that contains the hosts.
const (
	outside4, outside6 = "192.0.2.1", "2001:db8:1::1"
	outsidePrefix4     = "192.0.2.0/24"
)

// namespace is a network namespace.
type namespace struct {
	handle netns.NsHandle
}

func letters(n int) string {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte('a' + rand.IntN(26))
	}
	return string(b)
}

// newNamespace creates a namespace that is deleted when the test ends.
func newNamespace(t testing.TB, purpose string) *namespace {
	t.Helper()
	s := &namespace{handle: testkit.Namespace(t, "t-"+purpose+"-"+letters(5))}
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
func (s *namespace) in(f func() error) error {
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
func (s *namespace) dial(ctx context.Context, network, address string) (conn net.Conn, err error) {
	err = s.in(func() error {
		conn, err = (&net.Dialer{Timeout: 10 * time.Second}).DialContext(ctx, network, address)
		return err
	})
	return conn, err
}

// client returns a client that opens a new connection from the namespace for each request.
func (s *namespace) client() *http.Client {
	return &http.Client{Timeout: 20 * time.Second, Transport: &http.Transport{DialContext: s.dial, DisableKeepAlives: true}}
}

func (s *namespace) listen(t testing.TB, address string) (l net.Listener) {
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

// newRegion creates an external network with an image server and a server that echoes client
// addresses.
func newRegion(t testing.TB) *region {
	t.Helper()
	r := &region{t: t, outside: newNamespace(t, "world")}
	err := r.outside.in(func() error {
		if err := netlink.LinkAdd(&netlink.Bridge{Name: "br0"}); err != nil {
			return err
		}
		var err error
		if r.bridge, err = netlink.LinkByName("br0"); err != nil {
			return err
		}
		return configure(r.bridge, outside4+"/24", outside6+"/64")
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, address := range []string{outside4, outside6} {
		serve(t, r.outside.listen(t, net.JoinHostPort(address, "80")), http.HandlerFunc(func(w http.ResponseWriter, q *http.Request) {
			_, _ = io.WriteString(w, "hello "+q.RemoteAddr)
		}))
	}
	r.images = newImageServer(t, r.outside, proctest.Tool(t, "guest"))
	return r
}

func serve(t testing.TB, l net.Listener, h http.Handler) {
	t.Helper()
	server := &http.Server{Handler: h}
	go func() { _ = server.Serve(l) }()
	t.Cleanup(func() { _ = server.Close() })
}

// configure adds addresses without duplicate address detection and brings the link up.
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

// newHostNamespace creates a namespace with an uplink to the external network.
func (r *region) newHostNamespace() (s *namespace, address netip.Addr) {
	r.t.Helper()
	r.hosts++
	s = newNamespace(r.t, "host")
	ours := fmt.Sprintf("up%d", r.hosts)
	address = netip.MustParseAddr(fmt.Sprintf("192.0.2.%d", 10+r.hosts))
	err := r.outside.in(func() error {
		pair := &netlink.Veth{
			Name: ours, MasterIndex: r.bridge.Attrs().Index,
			PeerName: "eth0", PeerNamespace: netlink.NsFd(s.handle),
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
			for _, gateway := range []string{outside4, outside6} {
				if err := netlink.RouteAdd(&netlink.Route{LinkIndex: link.Attrs().Index, Gw: net.ParseIP(gateway)}); err != nil {
					return fmt.Errorf("add route via %s: %w", gateway, err)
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

// imageServer serves the test guest's files on the external network.
type imageServer struct {
	url     string
	digests map[string]string
	mu      sync.Mutex
	served  map[string]int
}

func newImageServer(t testing.TB, outside *namespace, dir string) *imageServer {
	t.Helper()
	s := &imageServer{digests: map[string]string{}, served: map[string]int{}}
	sums, err := os.ReadFile(filepath.Join(dir, "SHA256SUMS"))
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(sums)) {
		if fields := strings.Fields(line); len(fields) == 2 {
			s.digests[strings.TrimPrefix(fields[1], "*")] = fields[0]
		}
	}
	files := http.FileServer(http.Dir(dir))
	l := outside.listen(t, net.JoinHostPort(outside4, "0"))
	serve(t, l, http.HandlerFunc(func(w http.ResponseWriter, q *http.Request) {
		s.mu.Lock()
		s.served[strings.TrimPrefix(q.URL.Path, "/")]++
		s.mu.Unlock()
		files.ServeHTTP(w, q)
	}))
	s.url = "http://" + l.Addr().String()
	return s
}

// source returns the source of a guest file, with a new URL signature on each call.
func (s *imageServer) source(name string) *metalv1.ImageSource {
	return &metalv1.ImageSource{URL: fmt.Sprintf("%s/%s?signature=%s", s.url, name, newSecret("signature")), SHA256: s.digests[name]}
}

// newSecret returns a random marker that must not appear in responses or logs.
func newSecret(what string) string {
	sum := sha256.Sum256([]byte(what + letters(8)))
	return "SECRET" + hex.EncodeToString(sum[:8])
}

// newOwner returns an owner whose processes run inside the namespace.
func (s *namespace) newOwner(t testing.TB) *proctest.Owner {
	owner := proctest.NewOwner(t, syscall.SIGKILL)
	owner.Enter = s.in
	return owner
}
