//go:build integration

package linux

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/insomniacslk/dhcp/dhcpv4"
	"github.com/miekg/dns"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// dhcp sends a request and reads the reply from a packet socket, since the guest has no address
// yet.
func (g *guest) dhcp(req *dhcpv4.DHCPv4) *dhcpv4.DHCPv4 {
	g.t.Helper()
	var reply *dhcpv4.DHCPv4
	exchange := func() error {
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM, int(bigEndian(unix.ETH_P_IP)))
		if err != nil {
			return err
		}
		defer unix.Close(fd)
		second := unix.NsecToTimeval(int64(time.Second))
		if err := unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &second); err != nil {
			return err
		}
		lc := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) error {
			return c.Control(func(fd uintptr) {
				_ = unix.SetsockoptString(int(fd), unix.SOL_SOCKET, unix.SO_BINDTODEVICE, "eth0")
				_ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEADDR, 1) // a forked child may hold a closed socket
				_ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_BROADCAST, 1)
			})
		}}
		c, err := lc.ListenPacket(g.t.Context(), "udp4", ":68")
		if err != nil {
			return err
		}
		defer c.Close()
		if _, err := c.WriteTo(req.ToBytes(), &net.UDPAddr{IP: net.IPv4bcast, Port: 67}); err != nil {
			return err
		}
		b := make([]byte, 1500)
		for {
			n, err := unix.Read(fd, b)
			if err != nil {
				return fmt.Errorf("read reply: %w", err)
			}
			if n < 28 || b[9] != unix.IPPROTO_UDP || binary.BigEndian.Uint16(b[22:]) != 68 {
				continue
			}
			if a, err := dhcpv4.FromBytes(b[28:n]); err == nil && a.TransactionID == req.TransactionID {
				reply = a
				return nil
			}
		}
	}
	wait.NoError(g.t, "the DHCP server replies", func() error { return g.do(exchange) })
	return reply
}

// lease performs a full DHCP exchange.
func (g *guest) lease(link network.Link) (offer, ack *dhcpv4.DHCPv4) {
	g.t.Helper()
	mac, _ := net.ParseMAC(link.Guest.MAC)
	discover, err := dhcpv4.NewDiscovery(mac)
	if err != nil {
		g.t.Fatal(err)
	}
	offer = g.dhcp(discover)
	request, err := dhcpv4.NewRequestFromOffer(offer)
	if err != nil {
		g.t.Fatal(err)
	}
	return offer, g.dhcp(request)
}

func TestGuestAutoconfiguration(t *testing.T) {
	m := newTestHost(t)
	m.outside.serve(t, 80)
	link := m.ensure(1, metalv1.NetworkSpec{Egress: metalv1.EgressUplink})
	g := m.guest(1, link)
	offer, a := g.lease(link)
	if offer.MessageType() != dhcpv4.MessageTypeOffer || a.MessageType() != dhcpv4.MessageTypeAck ||
		!a.YourIPAddr.Equal(guest4.AsSlice()) || net.IP(a.SubnetMask()).String() != "255.255.255.252" ||
		fmt.Sprint(a.Router()) != "[198.18.0.1]" || fmt.Sprint(a.DNS()) != "[198.18.0.1]" ||
		binary.BigEndian.Uint16(a.Options.Get(dhcpv4.OptionInterfaceMTU)) != 1500 || a.IPAddressLeaseTime(0) != leaseTime {
		t.Errorf("lease: %s", a.Summary())
	}
	var routes []string
	for _, r := range a.ClasslessStaticRoute() {
		routes = append(routes, fmt.Sprintf("%s by %s", r.Dest, r.Router))
	}
	if want := []string{"169.254.169.254/32 by 198.18.0.1", "0.0.0.0/0 by 198.18.0.1"}; !slices.Equal(routes, want) {
		t.Errorf("routes: %q", routes)
	}
	// A request for any other address gets a NAK.
	offer.YourIPAddr = net.IPv4(10, 0, 0, 9)
	other, err := dhcpv4.NewRequestFromOffer(offer, dhcpv4.WithBroadcast(true))
	if err != nil {
		t.Fatal(err)
	}
	if a := g.dhcp(other); a.MessageType() != dhcpv4.MessageTypeNak {
		t.Errorf("want NAK, got %s", a.Summary())
	}
	// IPv6 is configured by router advertisements.
	g.run(t, "sysctl -qw net.ipv6.conf.eth0.forwarding=0 net.ipv6.conf.eth0.accept_ra=1 net.ipv6.conf.eth0.autoconf=1; ip link set eth0 down; ip link set eth0 up")
	wait.NoError(t, "the guest has an address and a route", func() error {
		out := g.run(t, "ip -6 addr show dev eth0 scope global; ip -6 route")
		if !strings.Contains(out, "fd5e:1f0e:ffff:0:5054:ff:fe00:1/64") || !strings.Contains(out, "default via fe80::1 dev eth0") || !strings.Contains(out, "mtu 1500") {
			return fmt.Errorf("addresses and routes:\n%s", out)
		}
		return nil
	})
	g.mustReach(t, outside6, 80, hostUplink6)

	// Changes are advertised immediately.
	m.ensure(1, metalv1.NetworkSpec{Egress: metalv1.EgressNone})
	wait.NoError(t, "the default route is withdrawn", func() error {
		if out := g.run(t, "ip -6 route"); strings.Contains(out, "default") {
			return fmt.Errorf("has\n%s", out)
		}
		return nil
	})
	// Services resume after a restart.
	m.net.Close()
	m.start()
	link = m.ensure(1, meshed(metalv1.EgressMesh, 1))
	if _, a := g.lease(link); len(a.DNS()) != 1 || a.DomainName() != metalv1.VMDomain || binary.BigEndian.Uint16(a.Options.Get(dhcpv4.OptionInterfaceMTU)) != 1420 {
		t.Errorf("lease: %s", a.Summary())
	}
	wait.NoError(t, "the default route is advertised", func() error {
		if out := g.run(t, "ip -6 route"); !strings.Contains(out, "default via fe80::1") || !strings.Contains(out, "mtu 1420") {
			return fmt.Errorf("has\n%s", out)
		}
		return nil
	})
}

// nameServer runs a DNS server that returns 203.0.113.5 for A queries and 4,000 bytes for TXT
// queries.
func nameServer(t *testing.T, ns *namespace, address string) {
	t.Helper()
	handler := dns.HandlerFunc(func(w dns.ResponseWriter, r *dns.Msg) {
		m := new(dns.Msg).SetReply(r)
		name := r.Question[0].Name
		switch {
		case strings.HasPrefix(name, "missing."):
			m.Rcode = dns.RcodeNameError
		case r.Question[0].Qtype == dns.TypeTXT:
			for i := range 20 {
				m.Answer = append(m.Answer, &dns.TXT{Hdr: dns.RR_Header{Name: name, Rrtype: dns.TypeTXT, Class: dns.ClassINET}, Txt: []string{strings.Repeat(string(rune('a'+i)), 200)}})
			}
			if _, udp := w.RemoteAddr().(*net.UDPAddr); udp {
				m.Truncate(dns.MinMsgSize)
			}
		default:
			m.Answer = append(m.Answer, &dns.A{Hdr: dns.RR_Header{Name: name, Rrtype: dns.TypeA, Class: dns.ClassINET}, A: net.IPv4(203, 0, 113, 5)})
		}
		_ = w.WriteMsg(m)
	})
	err := ns.do(func() error {
		p, err := net.ListenPacket("udp", address)
		if err != nil {
			return err
		}
		l, err := net.Listen("tcp", address)
		if err != nil {
			return err
		}
		for _, s := range []*dns.Server{{PacketConn: p, Handler: handler}, {Listener: l, Handler: handler}} {
			go func() { _ = s.ActivateAndServe() }()
		}
		t.Cleanup(func() { p.Close(); l.Close() })
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}

func (g *guest) queryDNS(kind, server, name string, of uint16, timeout time.Duration) (*dns.Msg, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	raw, err := g.dial(ctx, kind, net.JoinHostPort(server, "53"))
	if err != nil {
		return nil, err
	}
	defer raw.Close()
	_ = raw.SetDeadline(time.Now().Add(timeout))
	q := new(dns.Msg).SetQuestion(name, of)
	c := &dns.Conn{Conn: raw}
	if err := c.WriteMsg(q); err != nil {
		return nil, err
	}
	m, err := c.ReadMsg()
	if err == nil && m.Id != q.Id {
		err = fmt.Errorf("reply ID = %d, want %d", m.Id, q.Id)
	}
	return m, err
}

func TestDNSForwarding(t *testing.T) {
	m := newTestHost(t)
	nameServer(t, m.outside, outside4+":53")
	// The first server is unreachable.
	file := filepath.Join(t.TempDir(), "resolv.conf")
	if err := os.WriteFile(file, []byte("nameserver "+hostUplink4+"\nnameserver "+outside4+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	m.net.Close()
	m.resolvers = file
	m.start()
	spec := metalv1.NetworkSpec{Egress: metalv1.EgressUplink}
	// DNS works even if the firewall blocks all egress.
	spec.Firewall.Enabled = true
	link := m.ensure(1, spec)
	g := m.guest(1, link).static(link.Guest)
	for _, server := range link.Guest.DNS {
		for _, kind := range []string{"udp", "tcp"} {
			a, err := g.queryDNS(kind, server.String(), "freehold.example.", dns.TypeA, wait.Timeout)
			if err != nil || len(a.Answer) != 1 || a.Answer[0].(*dns.A).A.String() != "203.0.113.5" {
				t.Errorf("%s by %s: %v, %v", server, kind, a, err)
			}
		}
	}
	server := link.Guest.DNS[0].String()
	if a, err := g.queryDNS("udp", server, "missing.example.", dns.TypeA, wait.Timeout); err != nil || a.Rcode != dns.RcodeNameError {
		t.Errorf("a name that does not exist: %v, %v", a, err)
	}
	if a, err := g.queryDNS("udp", server, "long.example.", dns.TypeTXT, wait.Timeout); err != nil || !a.Truncated {
		t.Errorf("a long answer by UDP: %v, %v", a, err)
	}
	if a, err := g.queryDNS("tcp", server, "long.example.", dns.TypeTXT, wait.Timeout); err != nil || len(a.Answer) != 20 {
		t.Errorf("a long answer by TCP: %v, %v", a, err)
	}
	// DNS requires uplink egress, because it could be used as a tunnel.
	link = m.ensure(1, metalv1.NetworkSpec{Egress: metalv1.EgressMesh})
	if len(link.Guest.DNS) > 0 {
		t.Errorf("mesh-only VM has name servers: %v", link.Guest.DNS)
	}
	if a, err := g.queryDNS("udp", server, "freehold.example.", dns.TypeA, dropTimeout); err == nil {
		t.Errorf("mesh-only VM got a DNS reply: %v", a)
	}
}

func TestGlibcResolvesVMNames(t *testing.T) {
	m := newTestHost(t)
	nameServer(t, m.outside, outside4+":53") // it would answer any name that is forwarded
	dir := t.TempDir()
	zones := network.IndexZones([]metalv1.NameZone{
		{Names: []metalv1.VMName{{Name: "web", Address: addr("10.77.0.1")}, {Name: "db", Address: addr("10.77.0.2")}, {Name: "six", Address: addr("fd77::4")}}},
		{Names: []metalv1.VMName{{Name: "other", Address: addr("10.77.0.3")}}},
	})
	m.net.Resolvers = filepath.Join(dir, "host")
	m.net.ZoneOf = func(a netip.Addr) network.Zone { return zones[a] }
	link := m.ensure(1, meshed(metalv1.EgressMesh, 1))
	g := m.guest(1, link).static(link.Guest)
	_, lease := g.lease(link)
	err := errors.Join(
		os.WriteFile(m.net.Resolvers, []byte("nameserver "+outside4+"\n"), 0o600),
		os.WriteFile(filepath.Join(dir, "guest"), fmt.Appendf(nil, "nameserver %s\nsearch %s\noptions edns0\n", lease.DNS()[0], lease.DomainSearch().Labels[0]), 0o600))
	if err != nil {
		t.Fatal(err)
	}
	for egress, forwarded := range map[metalv1.Egress]string{metalv1.EgressMesh: "", metalv1.EgressUplink: "203.0.113.5 db.internal"} {
		m.ensure(1, meshed(egress, 1))
		for query, want := range map[string]string{
			"ahosts db":                        "10.77.0.2 db.vm.freehold.internal",
			"hosts db.":                        "10.77.0.2 db",
			"hosts DB.vm.Freehold.internal":    "10.77.0.2 DB.vm.Freehold.internal",
			"hosts 10.77.0.2":                  "10.77.0.2 db.vm.freehold.internal",
			"hosts six":                        "fd77::4 six.vm.freehold.internal",
			"hosts fd77::4":                    "fd77::4 six.vm.freehold.internal",
			"hosts other.vm.freehold.internal": "",
			"hosts 10.77.0.3":                  "",
			"ahostsv4 db.internal":             forwarded,
		} {
			out := g.run(t, fmt.Sprintf(`unshare --mount sh -ec 'mount --bind %s/guest /etc/resolv.conf; getent -s dns %s | head -1'`, dir, query))
			if got := strings.Join(strings.Fields(strings.ReplaceAll(out, "STREAM", "")), " "); got != want {
				t.Errorf("with egress %s, getent %s = %q, want %q", egress, query, got, want)
			}
		}
	}
}

func TestGuestIsNotRefusedWhileServicesAreDown(t *testing.T) {
	m := newTestHost(t)
	spec := metalv1.NetworkSpec{Egress: metalv1.EgressUplink}
	link := m.ensure(1, spec)
	g := m.guest(1, link).static(link.Guest)
	for _, server := range link.Guest.DNS {
		wait.NoError(t, "the gateway responds", func() error { return g.ping(server.String(), time.Second) })
	}
	m.net.Close()
	// A child that another test has forked keeps the listeners open until it calls exec. They would
	// accept a connection, and then reset it.
	wait.Until(t, "the listeners are closed", func() (string, bool) {
		listeners := m.host.run(t, "nsenter --net="+link.Namespace+" ss --no-header --listening --tcp")
		return listeners, listeners == ""
	})
	connected := make(chan error, 1)
	go func() {
		c, err := g.dial(t.Context(), "tcp", net.JoinHostPort(gateway4.String(), "53"))
		if err == nil {
			c.Close()
		}
		connected <- err
	}()
	var queries sync.WaitGroup
	for _, server := range link.Guest.DNS {
		for _, kind := range []string{"udp", "tcp"} {
			queries.Go(func() {
				_, err := g.queryDNS(kind, server.String(), "freehold.example.", dns.TypeA, dropTimeout)
				if failure, ok := errors.AsType[net.Error](err); !ok || !failure.Timeout() {
					t.Errorf("%s by %s: %v, want a timeout", server, kind, err)
				}
			})
		}
	}
	queries.Wait()
	m.start()
	m.ensure(1, spec)
	if err := <-connected; err != nil {
		t.Errorf("a connection that began during the outage: %v", err)
	}
}

// A child that the daemon has forked holds copies of its closed sockets until it calls exec.
func TestServicesRestartWhileOldSocketIsOpen(t *testing.T) {
	m := newTestHost(t)
	spec := metalv1.NetworkSpec{Egress: metalv1.EgressUplink}
	m.ensure(1, spec)
	a := m.net.attachments[1]
	a.services.close()
	var old net.Listener
	err := a.ns.do(func() (err error) {
		old, err = (&net.ListenConfig{Control: bindToTap}).Listen(t.Context(), "tcp", ":53")
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	defer old.Close()
	m.ensure(1, spec)
	if a.services.stopped.Load() {
		t.Error("the services have not been restarted")
	}
}

type metadata struct{ served chan string }

func (s metadata) Serve(id string, l net.Listener) error {
	s.served <- id
	return http.Serve(l, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "you are ", id) }))
}

func TestMetadataIsServedInEachNamespace(t *testing.T) {
	m := newTestHost(t)
	m.net.Close()
	m.metadata = metadata{make(chan string, 10)}
	m.start()
	for range 2 {
		for _, slot := range []int{1, 2} {
			// Metadata is reachable regardless of egress mode and firewall.
			spec := metalv1.NetworkSpec{Egress: metalv1.EgressNone}
			spec.Firewall.Enabled = true
			link := m.ensure(slot, spec)
			m.ensure(slot, spec)
			g := m.guests[slot]
			if g == nil {
				g = m.guest(slot, link).static(link.Guest)
				m.guests[slot] = g
			}
			c := http.Client{Timeout: wait.Timeout, Transport: &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, kind, address string) (net.Conn, error) {
				return g.dial(ctx, kind, address)
			}}}
			b := apitest.Client{T: t, HTTP: &c}.Do(http.MethodGet, "http://169.254.169.254/", nil).Body
			if want := fmt.Sprintf("you are vm-%d", slot); string(b) != want {
				t.Errorf("body = %q, want %q", b, want)
			}
		}
		if n := len(m.metadata.served); n != 2 {
			t.Errorf("Serve called %d times, want once per VM", n)
		}
		for range 2 {
			<-m.metadata.served
		}
		m.net.Close()
		m.start()
	}
}
