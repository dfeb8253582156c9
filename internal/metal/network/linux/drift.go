package linux

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	nl "github.com/mdlayher/netlink"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

const (
	// pollInterval is how often failed repairs are retried, and how often the state is read for which
	// the kernel sends no events.
	pollInterval = 2 * time.Second
	// settleDelay lets a burst of events end, so that it causes one repair.
	settleDelay = 200 * time.Millisecond
	// After a pass, repairs pause for restFactor times its duration, up to maxRest. That bounds their
	// CPU use on a host whose routes change constantly.
	restFactor, maxRest = 10, 5 * time.Second
	// maxFailures is how many repairs in a row must fail to count as a fault. One can lose a race
	// with the change that caused it.
	maxFailures = 2
	// unplugGrace is how long a tap device may lack a process, which the VM's status takes a moment to show.
	unplugGrace = 3 * time.Second

	routeGroups = unix.RTMGRP_LINK | unix.RTMGRP_NEIGH | unix.RTMGRP_TC |
		unix.RTMGRP_IPV4_IFADDR | unix.RTMGRP_IPV4_ROUTE | unix.RTMGRP_IPV4_RULE | 1<<(unix.RTNLGRP_IPV4_NETCONF-1) |
		unix.RTMGRP_IPV6_IFADDR | unix.RTMGRP_IPV6_ROUTE | 1<<(unix.RTNLGRP_IPV6_RULE-1) | 1<<(unix.RTNLGRP_IPV6_NETCONF-1)
)

// ErrUnplugged means that no process is connected to a VM's tap device.
var ErrUnplugged = errors.New("the guest is disconnected from its network device; restart the virtual machine")

// Run keeps the host and each VM as the last call to Ensure configured them, until ctx is done. It
// needs neither the store nor a VM's lock, so it also works while those are unavailable.
func (n *Network) Run(ctx context.Context) error {
	events, err := n.host.subscribe(unix.NETLINK_ROUTE, routeGroups)
	if err != nil {
		return fmt.Errorf("watch the host's network: %w", err)
	}
	suspectHost := func() { n.suspect(&n.hostChanged) }
	suspectHost()
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return n.host.watchTables(ctx, n.Log, n.shared.restoreTable, suspectHost) })
	group.Go(func() error { return receive(ctx, events, n.concernsVMs, suspectHost) })
	group.Go(func() error {
		n.watchFirewall(ctx)
		return nil
	})
	group.Go(func() error {
		n.watchServer(ctx)
		return nil
	})
	group.Go(func() error {
		n.watchQuota(ctx)
		return nil
	})
	group.Go(func() error {
		n.watchAddresses(ctx)
		return nil
	})
	group.Go(func() error {
		for ctx.Err() == nil {
			start := time.Now()
			n.repairDrift()
			pause(ctx, min(restFactor*time.Since(start), maxRest))
			select {
			case <-n.changed:
				pause(ctx, settleDelay)
			case <-time.After(pollInterval):
			case <-ctx.Done():
			}
		}
		return nil
	})
	return group.Wait()
}

// suspect sets the flag of the host or a VM that may have drifted, and wakes Run.
func (n *Network) suspect(changed *atomic.Bool) {
	changed.Store(true)
	signal(n.changed)
}

func pause(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}

// concernsVMs filters the host's events. It ignores the neighbors on the LAN, which change constantly.
func (n *Network) concernsVMs(m nl.Message) bool {
	if m.Header.Type != unix.RTM_NEWNEIGH && m.Header.Type != unix.RTM_DELNEIGH {
		return true
	}
	neighbor, err := netlink.NeighDeserialize(m.Data)
	if err != nil {
		return true
	}
	a, _ := netip.AddrFromSlice(neighbor.IP)
	return n.links4().Contains(a.Unmap()) || n.links6().Contains(a)
}

// watchInside marks a for a repair after each change in its namespace, until stop is called.
func (n *Network) watchInside(a *attachment, ns *namespace) (stop func(), err error) {
	events, err := ns.subscribe(unix.NETLINK_ROUTE, routeGroups)
	if err != nil {
		return nil, fmt.Errorf("watch the VM's network: %w", err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var watcher sync.WaitGroup
	watcher.Go(func() {
		if err := receive(ctx, events, anyEvent, func() { n.suspect(&a.changed) }); err != nil {
			n.Log.Error("failed to watch a VM's network; only the periodic check will repair it", "error", err)
		}
	})
	return func() {
		cancel()
		watcher.Wait()
	}, nil
}

// repairDrift repairs the host and the VMs that may have changed since the last call.
func (n *Network) repairDrift() {
	hostChanged := n.hostChanged.Swap(false) || n.hostHealth.failing()
	if hostChanged {
		err := errors.Join(n.shared.recheck(), n.shared.disconnectIsolated())
		newFault := n.hostHealth.record(err)
		if newFault {
			n.Log.Error("failed to repair the host's network; retrying", "error", err)
		}
	}
	n.storeIsolation()
	unserved, err := n.shared.unservedAddresses()
	if err != nil {
		n.Log.Warn("failed to check proxy ARP", "error", err)
	}
	n.mu.Lock()
	attachments := maps.Clone(n.attachments)
	n.mu.Unlock()
	for _, a := range attachments {
		if hostChanged {
			a.changed.Store(true)
		}
		// Leave a busy VM to the next pass, so that it cannot delay the others.
		if a.mu.TryLock() {
			n.repairVM(a, unserved)
			a.mu.Unlock()
		}
	}
}

// repairVM applies a.want again if anything suggests drift. The caller holds a.mu.
func (n *Network) repairVM(a *attachment, unserved map[netip.Addr]bool) {
	if a.want == nil {
		return
	}
	want := *a.want
	changed := a.changed.Swap(false)
	servicesStopped := want.Forwarding == nil && (a.services == nil || a.services.stopped.Load())
	failing := a.health.failing() || a.portStatus().fault != nil
	suspect := changed || servicesStopped || failing || unserved[want.Spec.PublicIPv4]
	if !suspect && a.ns.isMountedAt(n.path(want.Slot)) {
		return
	}
	_, err := n.ensure(a, want)
	newFault := a.health.record(err)
	if newFault {
		n.Log.Error("failed to repair a VM's network; retrying", "vm", want.ID, "error", err)
	}
	if !n.isUnplugged(want.Slot, want.Bridged) {
		a.unpluggedAt.Store(nil)
		return
	}
	a.unpluggedAt.CompareAndSwap(nil, new(time.Now()))
}

// isUnplugged reports whether the slot has a tap device that no process has open. That is the case
// after the device was deleted and created again, because QEMU cannot connect to the new one.
func (n *Network) isUnplugged(slot int, nics []metalv1.BridgedNIC) bool {
	ns, err := openNamespace(n.path(slot))
	if err != nil {
		return false
	}
	defer ns.close()
	return ns.lacksCarrier(tapName) || slices.ContainsFunc(nics, func(nic metalv1.BridgedNIC) bool {
		return n.host.lacksCarrier(n.port(slot, nic.Index))
	})
}

// lacksCarrier reports whether the named link exists and has no carrier.
func (n *namespace) lacksCarrier(name string) bool {
	handle, err := netlink.NewHandleAt(netns.NsHandle(n.fd), unix.NETLINK_ROUTE)
	if err != nil {
		return false
	}
	defer handle.Close()
	tap, err := handle.LinkByName(name)
	return err == nil && !hasCarrier(tap)
}

func hasCarrier(l netlink.Link) bool { return l.Attrs().RawFlags&unix.IFF_LOWER_UP != 0 }

// Fault returns why the network of the running VM in slot does not work, or nil. It leaves out the
// faults that PathFault and AddressFault return.
func (n *Network) Fault(slot int) error {
	if n.Isolated(slot) {
		return ErrIsolated
	}
	if err := n.shared.yieldFault(slot); err != nil {
		return err
	}
	a := n.attachment(slot)
	if err := a.health.fault(); err != nil {
		return fmt.Errorf("cannot repair the virtual machine's network: %w", err)
	}
	ports := a.portStatus()
	if ports.fault != nil {
		return ports.fault
	}
	for _, nic := range ports.nics {
		if err := n.firewall.bridgeFault(nic.Bridge); err != nil {
			return err
		}
	}
	// Look again, because the process may have just started.
	if at := a.unpluggedAt.Load(); at != nil && time.Since(*at) >= unplugGrace && n.isUnplugged(slot, ports.nics) {
		return ErrUnplugged
	}
	if slices.Contains(n.quota.limitedSlots(), slot) {
		return errOverQuota
	}
	return n.checkForwarding(slot, ports.nics)
}

// CheckConnected returns why the frames of the process in slot would not be forwarded, or nil. Unlike Fault, it
// allows no time for the process to open its devices.
func (n *Network) CheckConnected(slot int, nics []metalv1.BridgedNIC) error {
	if n.Isolated(slot) {
		return ErrIsolated
	}
	if n.isUnplugged(slot, nics) {
		return errors.New("a tap device of the virtual machine is down or was replaced")
	}
	a := n.attachment(slot)
	return cmp.Or(n.shared.yieldFault(slot), a.health.fault(), a.portStatus().fault, n.checkForwarding(slot, nics))
}

// CheckPath is like PathFault, but confirms a fault first, because the uplink may have just come back.
func (n *Network) CheckPath(spec metalv1.NetworkSpec) error {
	if n.PathFault(spec) == nil {
		return nil
	}
	err := n.shared.recheck()
	return cmp.Or(n.PathFault(spec), err)
}

// HostFault returns why the host is unfit for a typical VM, or nil.
func (n *Network) HostFault() error {
	return cmp.Or(n.sharedFault(), n.shared.uplink.Load().lostRoute, n.firewall.egress.fault(), n.firewall.mesh4.fault(), n.quota.fullTable.fault())
}

// PathFault returns why the host cannot carry the traffic of a VM with the given network, or nil.
func (n *Network) PathFault(spec metalv1.NetworkSpec) error {
	uplink := n.shared.uplink.Load()
	var fault error
	if spec.Egress == metalv1.EgressUplink {
		fault = cmp.Or(n.sharedFault(), uplink.lostRoute, n.firewall.egress.fault())
	}
	if spec.PublicIPv4.IsValid() && uplink.absent {
		fault = cmp.Or(fault, errNoUplink)
	}
	if spec.PublicIPv4.IsValid() {
		fault = cmp.Or(fault, n.firewall.public.fault())
	}
	if spec.MeshIPv4.IsValid() {
		fault = cmp.Or(fault, n.sharedFault(), n.firewall.mesh4.fault())
	}
	if spec.MeshIPv6.IsValid() {
		fault = cmp.Or(fault, n.sharedFault(), n.firewall.mesh6.fault())
	}
	return fault
}

// sharedFault returns why no VM's traffic can enter or leave the host, or nil.
func (n *Network) sharedFault() error {
	if err := n.shared.uplink.Load().down; err != nil {
		return err
	}
	if err := n.hostHealth.fault(); err != nil {
		return fmt.Errorf("cannot repair the host's network: %w", err)
	}
	return nil
}

// health tracks consecutive failures of a repair or a check. It is safe for concurrent use.
type health struct {
	mu       sync.Mutex
	failures int
	err      error
}

// record notes the result of a repair, and reports whether a fault begins with it.
func (h *health) record(err error) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.err = err
	h.failures++
	if err == nil {
		h.failures = 0
	}
	return h.failures == maxFailures
}

func (h *health) failing() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.err != nil
}

func (h *health) fault() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.failures < maxFailures {
		return nil
	}
	return h.err
}

// recheck reads the host's state, and repairs the part that all VMs share if it is in use.
func (s *shared) recheck() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.invalidate()
	if !s.inUse {
		return s.refresh()
	}
	return s.refreshAndRepair()
}

// unservedAddresses returns the public addresses for which an uplink does not answer ARP requests
// promptly. The kernel sends no event when it loses a proxy entry.
func (s *shared) unservedAddresses() (map[netip.Addr]bool, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.public) == 0 {
		return nil, nil
	}
	served := map[entry]bool{}
	if err := s.view.readProxies(served); err != nil {
		return nil, err
	}
	unserved := map[netip.Addr]bool{}
	for _, uplink := range s.info.uplinks {
		index := s.view.index(uplink)
		if index == 0 {
			continue
		}
		for _, a := range s.public {
			if !served[entry{kind: proxied, link: index, addr: a}] {
				unserved[a] = true
				s.invalidate()
			}
		}
		if err := s.network.host.do(func() error { return ensureSysctls(noProxyDelay(uplink)) }); err != nil {
			return unserved, err
		}
	}
	return unserved, nil
}

// noProxyDelay turns off the delay of up to 0.8s that the kernel adds to proxy ARP replies.
func noProxyDelay(uplink string) sysctl {
	return sysctl{filepath.Join("ipv4/neigh", uplink, "proxy_delay"), "0"}
}

// keepWanted records what later repairs apply, after a call to Ensure for want returned err. A change
// that failed is left to the caller, and repairs must not bring back the state that it replaces.
func (a *attachment) keepWanted(want network.Attachment, err error) {
	switch {
	case err == nil:
		a.want = &want
		a.health.record(nil)
	case a.want != nil && digest(*a.want) != digest(want):
		a.forgetWanted()
	}
}

// forgetWanted ends the repairs of a.
func (a *attachment) forgetWanted() {
	a.want = nil
	a.ports.Store(nil)
	a.health.record(nil)
	a.unpluggedAt.Store(nil)
}
