//go:build integration

package linux

import (
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
)

// nftChain returns a command that adds a foreign base chain.
func nftChain(hook, policy, rules string) string {
	return "nft 'table inet other { chain c { type filter hook " + hook + " priority 0; policy " + policy + "; " + rules + "\n}; }'"
}

func TestForeignFirewallIsReported(t *testing.T) {
	m := newTestHost(t)
	defer m.run()()
	m.host.run(t, nftChain("forward", "drop", ""))
	// An empty host must report it too, or a drain would move VMs there.
	waitFault(t, m.net.HostFault, "chain inet other c")
	spec := publicSpec(1)
	link := m.ensure(1, spec)
	m.guest(1, link).static(link.Guest).serve(t, 80)
	fault := func() error { return m.net.PathFault(spec) }
	waitFault(t, fault, "chain inet other c")
	if err := m.net.PathFault(metalv1.NetworkSpec{Egress: metalv1.EgressNone}); err != nil {
		t.Errorf("a VM without a network: %v", err)
	}
	m.host.run(t, strings.Split(fault().Error(), "`")[1])
	waitFault(t, m.net.HostFault, "")
	waitFault(t, fault, "")
	m.outside.mustReach(t, spec.PublicIPv4.String(), 80, outside4)
}
