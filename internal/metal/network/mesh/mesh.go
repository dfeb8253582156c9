// Package mesh connects hosts with WireGuard. Without kernel support, it runs a userspace
// implementation in a process that outlives the daemon.
package mesh

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/vishvananda/netlink"
	"go4.org/netipx"
	"golang.org/x/sys/unix"
	"golang.zx2c4.com/wireguard/wgctrl"
	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"
	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/metal/network"
)

const (
	// keepalive is shorter than the typical 30s NAT timeout.
	keepalive = 25 * time.Second
	// sessionTimeout is how long a session lasts, and a roamed endpoint is trusted, after a handshake.
	sessionTimeout = 3 * time.Minute
)

// Peer routes have a higher metric than routes to local VMs.
const (
	routeProtocol = 199
	routePriority = 200
)

// MTU is the default interface MTU, which suits an uplink MTU of 1500.
const MTU = 1420

// Config configures a Mesh.
type Config struct {
	// BaseDir holds the private key and the log of the userspace process.
	BaseDir string
	// Device is the interface's name.
	Device string
	// Port is the UDP listen port.
	Port int
	// Command is the argv prefix that runs Main.
	Command []string
	// Guard, if set, updates the host firewall after the interface is created or deleted, and
	// returns the interface MTU.
	Guard func(context.Context) (mtu int, err error)
	// CheckPort, if set, returns an error if the host firewall blocks UDP between port and all peers.
	CheckPort func(ctx context.Context, port uint16, peers []netip.AddrPort) error
	Logger    *slog.Logger
}

// Mesh manages the WireGuard interface in the calling thread's network namespace.
type Mesh struct {
	Config
	key wgtypes.Key

	mu sync.Mutex
	// configured holds the last configured endpoint of each peer, which may have roamed since.
	configured map[wgtypes.Key]string
	// contacts is keyed by public key.
	contacts map[string]contact

	// silent is read without the mutex, so that a slow Ensure does not delay a report.
	silent atomic.Pointer[[]string]
}

// New returns a Mesh. It generates the host's private key on first use.
func New(c Config) (*Mesh, error) {
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Guard == nil {
		c.Guard = func(context.Context) (int, error) { return MTU, nil }
	}
	key, err := hostKey(filepath.Join(c.BaseDir, "mesh.key"))
	if err != nil {
		return nil, fmt.Errorf("load mesh key: %w", err)
	}
	return &Mesh{Config: c, key: key, configured: map[wgtypes.Key]string{}}, nil
}

// PublicKey returns the host's public key in base64.
func (m *Mesh) PublicKey() string { return m.key.PublicKey().String() }

func hostKey(path string) (wgtypes.Key, error) {
	text, err := os.ReadFile(path)
	if err == nil {
		return wgtypes.ParseKey(string(text))
	}
	if !errors.Is(err, os.ErrNotExist) {
		return wgtypes.Key{}, err
	}
	key, err := wgtypes.GeneratePrivateKey()
	if err != nil {
		return wgtypes.Key{}, fmt.Errorf("generate key: %w", err)
	}
	return key, atomicfile.Write(path, []byte(key.String()), 0o600)
}

// Ensure replaces the set of peers without disrupting unchanged ones. It ignores this host's own
// entry and deletes the interface if no peers remain. It returns network.ErrInvalidPeers if
// validation fails. It also fails, after applying the peers, if the host's firewall or routes block them.
func (m *Mesh) Ensure(ctx context.Context, peers []metalv1.Peer) error {
	if err := network.ValidatePeers(peers, field.NewPath("peers")); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.ensure(ctx, peers); err != nil {
		return fmt.Errorf("mesh: %w", err)
	}
	return nil
}

func (m *Mesh) ensure(ctx context.Context, peers []metalv1.Peer) error {
	own := m.PublicKey()
	peers = slices.DeleteFunc(slices.Clone(peers), func(p metalv1.Peer) bool { return p.PublicKey == own })
	if len(peers) == 0 {
		clear(m.configured)
		m.observe(nil, nil, time.Now())
		return m.remove(ctx)
	}
	link, err := m.ensureDevice(ctx)
	if err != nil {
		return err
	}
	mtu, err := m.Guard(ctx)
	if err != nil {
		return fmt.Errorf("update the host firewall: %w", err)
	}
	client, err := wgctrl.New()
	if err != nil {
		return fmt.Errorf("open WireGuard control client: %w", err)
	}
	defer func() { _ = client.Close() }()
	device, err := client.Device(m.Device)
	if err != nil {
		return fmt.Errorf("read WireGuard device %s: %w", m.Device, err)
	}
	m.observe(device.Peers, peers, time.Now())
	for _, step := range m.plan(device, peers, time.Now()) {
		if err := client.ConfigureDevice(m.Device, step); err != nil {
			return fmt.Errorf("configure %s: %w", m.Device, err)
		}
	}
	clear(m.configured)
	var prefixes []netip.Prefix
	for _, p := range peers {
		key, err := wgtypes.ParseKey(p.PublicKey)
		if err != nil {
			return fmt.Errorf("parse public key of peer %s: %w", p.Node, err)
		}
		m.configured[key] = p.Endpoint
		prefixes = append(prefixes, p.AllowedPrefixes...)
	}
	if err := m.ensureRoutes(link, mtu, prefixes); err != nil {
		return err
	}
	return cmp.Or(m.checkFirewall(ctx, peers), checkRoutes(peers))
}

// ensureRoutes brings the link up and routes exactly the given prefixes to it.
func (m *Mesh) ensureRoutes(link netlink.Link, mtu int, prefixes []netip.Prefix) error {
	if link.Attrs().MTU != mtu {
		if err := netlink.LinkSetMTU(link, mtu); err != nil {
			return fmt.Errorf("set MTU of %s: %w", m.Device, err)
		}
	}
	// Traffic from peers is forwarded to VMs.
	forwarding := filepath.Join("/proc/sys/net/ipv4/conf", m.Device, "forwarding")
	if err := os.WriteFile(forwarding, []byte("1"), 0); err != nil {
		return fmt.Errorf("enable forwarding on %s: %w", m.Device, err)
	}
	if err := netlink.LinkSetUp(link); err != nil {
		return fmt.Errorf("set %s up: %w", m.Device, err)
	}
	want := map[netip.Prefix]bool{}
	for _, p := range prefixes {
		want[p] = true
	}
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		filter := &netlink.Route{LinkIndex: link.Attrs().Index, Protocol: routeProtocol}
		routes, err := netlink.RouteListFiltered(family, filter, netlink.RT_FILTER_OIF|netlink.RT_FILTER_PROTOCOL)
		if err != nil {
			return fmt.Errorf("read routes of %s: %w", m.Device, err)
		}
		for _, r := range routes {
			p, _ := netip.ParsePrefix(r.Dst.String())
			if want[p] {
				delete(want, p)
				continue
			}
			if err := netlink.RouteDel(&r); err != nil && !errors.Is(err, unix.ESRCH) {
				return fmt.Errorf("remove route to %s: %w", p, err)
			}
		}
	}
	for p := range want {
		r := &netlink.Route{LinkIndex: link.Attrs().Index, Protocol: routeProtocol, Priority: routePriority, Dst: netipx.PrefixIPNet(p)}
		if p.Addr().Is4() {
			r.Scope = netlink.SCOPE_LINK
		}
		if err := netlink.RouteAdd(r); err != nil {
			return fmt.Errorf("add route to %s: %w", p, err)
		}
	}
	return nil
}

// plan returns the configuration steps to apply. Removals come first, so that a moving prefix never
// has two owners.
func (m *Mesh) plan(device *wgtypes.Device, peers []metalv1.Peer, now time.Time) []wgtypes.Config {
	var removals, additions wgtypes.Config
	if device.PrivateKey != m.key {
		removals.PrivateKey = &m.key
	}
	if m.Port != 0 && device.ListenPort != m.Port { // 0 stands for any port
		removals.ListenPort = &m.Port
	}
	existing := map[wgtypes.Key]wgtypes.Peer{}
	for _, p := range device.Peers {
		existing[p.PublicKey] = p
	}
	for _, p := range peers {
		// Ensure has validated the key.
		key, _ := wgtypes.ParseKey(p.PublicKey)
		current, known := existing[key]
		delete(existing, key)
		want := wgtypes.PeerConfig{PublicKey: key, UpdateOnly: known}
		kept, added := partition(p.AllowedPrefixes, current.AllowedIPs)
		if len(kept) < len(current.AllowedIPs) {
			removals.Peers = append(removals.Peers, wgtypes.PeerConfig{PublicKey: key, UpdateOnly: true, ReplaceAllowedIPs: true, AllowedIPs: kept})
		}
		want.AllowedIPs = added
		changed := !known || len(added) > 0
		if current.PresharedKey != (wgtypes.Key{}) {
			want.PresharedKey = &wgtypes.Key{}
			changed = true
		}
		if e, err := netip.ParseAddrPort(p.Endpoint); err == nil {
			// Keep the endpoint of an active peer that has roamed, unless its configured endpoint
			// changed.
			active := now.Sub(current.LastHandshakeTime) < sessionTimeout
			differs := current.Endpoint == nil || current.Endpoint.AddrPort() != e
			reconfigured := m.configured[key] != "" && m.configured[key] != p.Endpoint
			if differs && (!active || reconfigured) {
				want.Endpoint = net.UDPAddrFromAddrPort(e)
				changed = true
			}
			if current.PersistentKeepaliveInterval != keepalive {
				want.PersistentKeepaliveInterval = new(keepalive)
				changed = true
			}
		}
		if changed {
			additions.Peers = append(additions.Peers, want)
		}
	}
	for key := range existing {
		removals.Peers = append(removals.Peers, wgtypes.PeerConfig{PublicKey: key, UpdateOnly: true, Remove: true})
	}
	var steps []wgtypes.Config
	if removals.PrivateKey != nil || removals.ListenPort != nil || len(removals.Peers) > 0 {
		steps = append(steps, removals)
	}
	if len(additions.Peers) > 0 {
		steps = append(steps, additions)
	}
	return steps
}

// partition splits want into the prefixes that are in have and those that are not.
func partition(want []netip.Prefix, have []net.IPNet) (present, missing []net.IPNet) {
	has := map[string]bool{}
	for _, n := range have {
		has[n.String()] = true
	}
	for _, p := range want {
		if n := netipx.PrefixIPNet(p); has[n.String()] {
			present = append(present, *n)
		} else {
			missing = append(missing, *n)
		}
	}
	return present, missing
}

// ensureDevice creates the interface if necessary, falling back to userspace WireGuard.
func (m *Mesh) ensureDevice(ctx context.Context) (netlink.Link, error) {
	link, err := findLink(m.Device)
	if err != nil || link != nil {
		return link, err
	}
	attrs := netlink.NewLinkAttrs()
	attrs.Name = m.Device
	err = netlink.LinkAdd(&netlink.Wireguard{LinkAttrs: attrs})
	if errors.Is(err, unix.EOPNOTSUPP) {
		err = m.startProcess(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("create %s: %w", m.Device, err)
	}
	return netlink.LinkByName(m.Device)
}

// remove deletes the interface, which also makes a userspace process exit.
func (m *Mesh) remove(ctx context.Context) error {
	link, err := findLink(m.Device)
	if err != nil || link == nil {
		return err
	}
	if err := netlink.LinkDel(link); err != nil {
		return fmt.Errorf("remove %s: %w", m.Device, err)
	}
	if _, err := m.Guard(ctx); err != nil {
		return fmt.Errorf("update the host firewall: %w", err)
	}
	return nil
}

// findLink returns the named link, or nil if it does not exist.
func findLink(name string) (netlink.Link, error) {
	link, err := netlink.LinkByName(name)
	if errors.As(err, &netlink.LinkNotFoundError{}) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("look up %s: %w", name, err)
	}
	return link, nil
}
