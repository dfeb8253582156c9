package linux

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

// maxConnections limits concurrent connections per guest and service.
const maxConnections = 32

// services are the DHCP, router advertisement, DNS and metadata servers of one guest.
type services struct {
	id      string
	slot    int
	mac     string
	tap     int
	current atomic.Pointer[serviceConfig]
	router  *router
	closers []io.Closer
	// stopped is set when any server has exited.
	stopped atomic.Bool
	wg      sync.WaitGroup
	// ctx is canceled by close.
	ctx    context.Context
	cancel context.CancelFunc
}

// serviceConfig is the configuration advertised to the guest.
type serviceConfig struct {
	guest network.GuestConfig
	spec  metalv1.NetworkSpec
	// routes6 reports whether to advertise an IPv6 default route.
	routes6 bool
}

// ensureServices starts the guest's services or updates their configuration.
func (n *Network) ensureServices(a *attachment, tap int, want network.Attachment, g network.GuestConfig, uplink6 bool) error {
	usesUplink6 := uplink6 && want.Spec.Egress == metalv1.EgressUplink
	config := &serviceConfig{guest: g, spec: want.Spec, routes6: usesUplink6 || want.Spec.MeshIPv6.IsValid()}
	if s := a.services; s != nil {
		if s.id == want.ID && s.mac == want.MAC && s.tap == tap && !s.stopped.Load() {
			prev := s.current.Swap(config)
			if digest(prev.guest) != digest(g) || prev.routes6 != config.routes6 {
				s.router.advertise()
			}
			return nil
		}
		s.close()
		a.services = nil
	}
	s := &services{id: want.ID, slot: want.Slot, mac: want.MAC, tap: tap}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	s.current.Store(config)
	if err := n.openServices(a.ns, a.table, s); err != nil {
		s.close()
		return err
	}
	a.services = s
	return nil
}

func (n *Network) openServices(ns *namespace, table *guestTable, s *services) error {
	type running struct {
		name string
		run  func() error
	}
	tap := &netlink.GenericLink{Index: s.tap, HardwareAddr: gatewayMAC}
	arp, err := ns.openARP(probeLink{Link: tap})
	if err != nil {
		return fmt.Errorf("start guest services: %w", err)
	}
	s.closers = append(s.closers, arp.file)
	all := []running{{"ARP", func() error { return s.followMeshAddress(arp, table, n.Log) }}}
	err = ns.do(func() error {
		lc := net.ListenConfig{Control: bindToTap}
		ctx := s.ctx
		leases, err := lc.ListenPacket(ctx, "udp4", ":67")
		if err != nil {
			return fmt.Errorf("open DHCP socket: %w", err)
		}
		s.closers = append(s.closers, leases)
		all = append(all, running{"DHCP", func() error { return s.serveDHCP(leases) }})

		if s.router, err = openRouter(s); err != nil {
			return err
		}
		s.closers = append(s.closers, s.router)
		all = append(all, running{"router advertisements", s.router.serve})

		queries, err := lc.ListenPacket(ctx, "udp", ":53")
		if err != nil {
			return fmt.Errorf("open DNS socket: %w", err)
		}
		resolver := n.newResolver(s)
		packets := resolver.udpServer(queries)
		s.closers = append(s.closers, packets)
		streams, err := lc.Listen(ctx, "tcp", ":53")
		if err != nil {
			return fmt.Errorf("open DNS socket: %w", err)
		}
		connections := resolver.tcpServer(limit(streams, maxConnections))
		s.closers = append(s.closers, connections)
		all = append(all, running{"DNS", packets.serve}, running{"DNS", connections.serve})

		if n.Metadata == nil {
			return nil
		}
		requests, err := lc.Listen(ctx, "tcp4", netip.AddrPortFrom(network.MetadataIPv4, 80).String())
		if err != nil {
			return fmt.Errorf("open metadata socket: %w", err)
		}
		metadata := limit(requests, maxConnections)
		s.closers = append(s.closers, metadata)
		all = append(all, running{"metadata", func() error { return n.Metadata.Serve(s.id, metadata) }})
		return nil
	})
	if err != nil {
		return fmt.Errorf("start guest services: %w", err)
	}
	for _, r := range all {
		s.wg.Go(func() {
			err := r.run()
			if !errors.Is(err, net.ErrClosed) && !s.stopped.Swap(true) {
				n.Log.Warn("guest service failed; restarting it",
					slog.String("vm", s.id), slog.String("service", r.name), slog.Any("error", err))
			}
		})
	}
	return nil
}

// close stops all servers and waits for them.
func (s *services) close() {
	s.stopped.Store(true)
	s.cancel()
	for _, c := range s.closers {
		_ = c.Close()
	}
	s.wg.Wait()
}

// bindToTap binds a socket to the tap device. SO_REUSEPORT is needed because a forked child holds
// copies of closed sockets until it calls exec.
func bindToTap(_, _ string, c syscall.RawConn) error {
	var err error
	control := c.Control(func(fd uintptr) {
		err = errors.Join(
			unix.SetsockoptString(int(fd), unix.SOL_SOCKET, unix.SO_BINDTODEVICE, tapName),
			unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEPORT, 1),
			unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_BROADCAST, 1))
	})
	return errors.Join(control, err)
}
