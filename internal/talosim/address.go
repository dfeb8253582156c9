package talosim

import (
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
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

func portFree(addr netip.Addr, port uint16) bool {
	l, err := net.ListenTCP("tcp4", net.TCPAddrFromAddrPort(netip.AddrPortFrom(addr, port)))
	if err != nil {
		return false
	}
	l.Close()
	return true
}
