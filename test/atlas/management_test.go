//go:build integration

package atlas

import (
	"fmt"
	"net/netip"
	"strings"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/wait"
)

// closeManagementEndpoints needs the VMs a and b on different hosts.
func (s sandbox) closeManagementEndpoints() {
	address := func(vm string) netip.Addr {
		host, err := client.Hosts(s.client).Get(s.Context(), s.vm(vm).Host)
		s.must(err)
		return host.Status.Registration.Address
	}
	// A timeout does not count as closed, because it could have any cause.
	const open, closed = "connected from", "no route to host"
	want := func(outcome string, address netip.Addr, ports ...int) {
		s.Helper()
		for _, port := range ports {
			target := fmt.Sprintf("%s:%d", address, port)
			wait.Until(s, "a dials "+target+" and gets "+outcome, func() (string, bool) {
				reply, _ := s.request("a", "/dial?proto=tcp&timeout=1s&addr="+target)
				return reply, strings.Contains(reply, outcome)
			})
		}
	}
	own, other, b := address("a"), address("b"), s.vm("b")
	want(closed, other, 9000, 9001, 9002)

	// The echo port of b stands in for the Talos API of a spare machine.
	s.freehold("create machine --address %s:7", b.PublicIPv4)
	want(closed, b.PublicIPv4, 7)
	want(closed, b.MeshIPv4, 7)
	want(open, b.PublicIPv4, 80)

	s.freehold(`patch vm a -p {"spec":{"managementAccess":true}}`)
	want(open, other, 9000, 9002)
	want(open, own, 9000)
	want(open, b.PublicIPv4, 7)
	s.freehold(`patch vm a -p {"spec":{"managementAccess":false}}`)
	want(closed, other, 9000)

	s.freehold("delete machines --all")
	want(open, b.MeshIPv4, 7)
}
