package talosim

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"

	"freehold.dev/freehold/internal/cloud/talos"
)

// FreeAddresses returns n distinct random loopback addresses (127.a.b.c, a >= 16) on which the
// Talos and Kubernetes ports are free. It does not reserve them.
func FreeAddresses(n int) ([]netip.Addr, error) {
	list := make([]netip.Addr, 0, n)
	for tries := 0; len(list) < n; tries++ {
		if tries > 100+10*n {
			return nil, fmt.Errorf("found only %d of %d free loopback addresses; check that all of 127.0.0.0/8 is routed to the loopback interface", len(list), n)
		}
		addr := netip.AddrFrom4([4]byte{127, byte(16 + rand.IntN(239)), byte(rand.IntN(256)), byte(1 + rand.IntN(254))})
		if !slices.Contains(list, addr) && portFree(addr, TalosPort) && portFree(addr, KubernetesPort) {
			list = append(list, addr)
		}
	}
	return list, nil
}

// defaultMAC returns QEMU's prefix 52:54 followed by the four bytes of addr.
func defaultMAC(addr netip.Addr) string {
	return net.HardwareAddr(append([]byte{0x52, 0x54}, addr.AsSlice()...)).String()
}

// Lease returns the DHCP address that the machine gets at its next boot.
func (m *Machine) Lease() netip.Addr {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.rec.Address
}

// configureAddress gives the machine the first IPv4 loopback address in static or, if there is none,
// its DHCP lease.
func (m *Machine) configureAddress(static []netip.Addr) {
	addr := m.Lease()
	if i := slices.IndexFunc(static, func(a netip.Addr) bool { return a.Is4() && a.IsLoopback() }); i >= 0 {
		addr = static[i]
	}
	m.addrMu.Lock()
	defer m.addrMu.Unlock()
	m.addr.Store(&addr)
	m.movePorts()
}

// VIP returns the virtual IP that the machine holds, or the zero value.
func (m *Machine) VIP() netip.Addr {
	m.addrMu.Lock()
	defer m.addrMu.Unlock()
	return m.vip
}

// setVIP gives the machine a virtual IP, or none if vip is zero. It reports whether that is a change.
func (m *Machine) setVIP(vip netip.Addr) bool {
	m.addrMu.Lock()
	defer m.addrMu.Unlock()
	if m.vip == vip {
		return false
	}
	m.vip = vip
	m.movePorts()
	return true
}

// movePorts makes the ports listen on the machine's current addresses. m.addrMu must be held.
func (m *Machine) movePorts() {
	talosErr := m.talosPort.setAddresses(m.Address(), m.vip)
	kubeErr := m.kubePort.setAddresses(m.Address(), m.vip)
	if err := errors.Join(talosErr, kubeErr); err != nil {
		m.log.Error("failed to move simulated machine", "error", err)
	}
}

// electVIPs gives each virtual IP to one of the machines that are configured with it. As in Talos,
// the election needs etcd, a candidate needs a running API server, and the holder keeps the address
// for as long as it can.
func (c *cluster) electVIPs() {
	views := c.views()
	holders := map[netip.Addr]*Machine{}
	quorum := c.hasQuorum(views)
	won := map[*Machine]netip.Addr{}
	for _, v := range views {
		cfg, _ := v.session.config()
		eligible := quorum && v.online && v.etcd != 0 && v.apiserverImage != ""
		for _, vip := range talos.VirtualIPs(cfg) {
			candidate := eligible && vip.Is4() && vip.IsLoopback()
			if candidate && (holders[vip] == nil || v.m.VIP() == vip) {
				holders[vip] = v.m
			}
		}
	}
	for vip, m := range holders {
		won[m] = vip
	}
	// Release all lost addresses first, so that their new holders can listen on them.
	for _, v := range views {
		if v.m.VIP() != won[v.m] && v.m.setVIP(netip.Addr{}) {
			v.session.putNetwork(v.session.nodename())
		}
	}
	for _, v := range views {
		if v.m.setVIP(won[v.m]) {
			v.session.putNetwork(v.session.nodename())
		}
	}
}

// ChangeLeases simulates a power cut after which machines get other DHCP leases. leases maps old
// addresses to new ones, which must be free or released in the same call.
func (s *Sim) ChangeLeases(leases map[netip.Addr]netip.Addr) error {
	s.mu.Lock()
	next := map[netip.Addr]*Machine{}
	for addr, m := range s.machines {
		next[cmp.Or(leases[addr], addr)] = m
	}
	if len(next) != len(s.machines) {
		s.mu.Unlock()
		return fmt.Errorf("two machines would have the same address: %w", ErrExists)
	}
	s.machines = next
	s.mu.Unlock()
	var errs []error
	for from := range leases {
		errs = append(errs, s.dir.remove(machinesDir, from.String()))
	}
	for _, to := range leases {
		if m := next[to]; m != nil {
			m.update(func(r *record) { r.Address = to })
			m.PowerCycle()
		}
	}
	return errors.Join(errs...)
}

func portFree(addr netip.Addr, port uint16) bool {
	l, err := net.ListenTCP("tcp4", net.TCPAddrFromAddrPort(netip.AddrPortFrom(addr, port)))
	if err != nil {
		return false
	}
	l.Close()
	return true
}
