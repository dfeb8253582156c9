//go:build integration

package atlas_test

import (
	"io"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/talosim"
)

func apiAddress(a netip.Addr) string { return netip.AddrPortFrom(a, talosim.KubernetesPort).String() }

// runBalancers forwards the Kubernetes port of each load balancer, which simulated hosts do not.
func (c *cloud) runBalancers() {
	var wg sync.WaitGroup
	defer wg.Wait()
	listeners := map[netip.Addr]net.Listener{}
	for ctx := c.t.Context(); ctx.Err() == nil; <-time.After(50 * time.Millisecond) {
		all := atlastest.List(c.region, atlas.LoadBalancers)
		for address, l := range listeners {
			if !slices.ContainsFunc(all, func(lb *atlas.LoadBalancer) bool { return lb.Spec.Address == address }) {
				l.Close()
				delete(listeners, address)
			}
		}
		for _, lb := range all {
			if listeners[lb.Spec.Address] != nil {
				continue
			}
			l := must(net.Listen("tcp", apiAddress(lb.Spec.Address)))
			listeners[lb.Spec.Address] = l
			wg.Go(func() {
				for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
					go forward(conn, c.backends(lb.Name))
				}
			})
		}
	}
	for _, l := range listeners {
		l.Close()
	}
}

// backends returns the addresses of the VMs that the named load balancer has selected.
func (c *cloud) backends(name string) (addresses []netip.Addr) {
	for _, lb := range atlastest.List(c.region, atlas.LoadBalancers) {
		for _, vm := range atlastest.List(c.region, atlas.VMs) {
			isVM := func(b atlasv1.LoadBalancerBackend) bool { return b.VirtualMachine == vm.Name }
			if lb.Name == name && slices.ContainsFunc(lb.Status.Backends, isVM) {
				addresses = append(addresses, vm.Status.PublicIPv4)
			}
		}
	}
	return addresses
}

// forward connects conn to the first backend that accepts, until either side closes.
func forward(conn net.Conn, backends []netip.Addr) {
	defer conn.Close()
	for _, address := range backends {
		backend, err := net.Dial("tcp", apiAddress(address))
		if err != nil {
			continue
		}
		go func() {
			io.Copy(backend, conn)
			backend.Close()
		}()
		io.Copy(conn, backend)
		return
	}
}
