package linux

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
)

const firewallCheck = "host firewall"

// anyVeth returns the start of the names of all veths.
func (n names) anyVeth() []byte { return []byte("fh" + n.prefix) }

// checkFirewall warns about each foreign chain that drops forwarded packets by default and has no
// exception for all traffic of VMs.
func checkFirewall(ctx context.Context, host *namespace, n names) (all []Finding) {
	var traffic []packets
	for _, family := range ipFamilies {
		traffic = append(traffic,
			packets{hook: unix.NF_INET_FORWARD, family: family, in: n.anyVeth()},
			packets{hook: unix.NF_INET_FORWARD, family: family, out: n.anyVeth()})
	}
	f := readFirewall(ctx, host, n)
	for _, c := range f.chains {
		if slices.ContainsFunc(traffic, func(p packets) bool { return c.drops(p, allPackets) }) {
			detail := fmt.Sprintf("chain %s drops forwarded packets, so VMs have no uplink or mesh: %s", c, forwardRemedy(c))
			all = append(all, Finding{firewallCheck, Warn, detail})
		}
	}
	if f.err != nil {
		all = append(all, Finding{firewallCheck, Warn, "not checked: " + f.err.Error()})
	}
	if len(all) == 0 {
		return []Finding{{firewallCheck, OK, "no chain drops VM traffic by default"}}
	}
	return all
}

func forwardRemedy(c baseChain) string {
	const iptables = "run `%[1]s -I %[2]s -i fh+ -j ACCEPT; %[1]s -I %[2]s -o fh+ -j ACCEPT` now and at boot"
	jumpsToDocker := func(e expr.Any) bool {
		v, ok := e.(*expr.Verdict)
		return ok && v.Chain == "DOCKER-USER"
	}
	switch {
	case c.table == "firewalld":
		return "add the interfaces fh+ to the trusted zone, and a policy that accepts traffic to that zone"
	case slices.ContainsFunc(slices.Concat(c.rules(c.name)...), jumpsToDocker):
		return fmt.Sprintf(iptables, c.iptables(), "DOCKER-USER")
	case c.name == "FORWARD" && c.family != nftables.TableFamilyINet && slices.Contains(filterTables, c.table):
		return fmt.Sprintf(iptables, c.iptables(), c.name)
	}
	return fmt.Sprintf("run `nft 'insert rule %[1]s iifname \"fh*\" accept; insert rule %[1]s oifname \"fh*\" accept'` and add the rules to the firewall's configuration", c)
}

// firewallHealth tracks whether the host's firewall is readable, and which paths of VMs it blocks.
type firewallHealth struct {
	read, egress, public, mesh4, mesh6 health
	// bridges is the result of blockedBridges.
	bridges atomic.Pointer[map[string]error]
}

// watchFirewall calls inspectFirewall until ctx is done. It polls, because iptables-legacy sends no events.
func (n *Network) watchFirewall(ctx context.Context) {
	for ctx.Err() == nil {
		start := time.Now()
		n.inspectFirewall(ctx)
		pause(ctx, max(pollInterval, restFactor*time.Since(start)))
	}
}

// inspectFirewall updates n.firewall.
func (n *Network) inspectFirewall(ctx context.Context) {
	uplinks, mesh, egressFamily := n.shared.externalLinks()
	vms := [][]byte{n.anyVeth()}
	f := readFirewall(ctx, n.host, n.names)
	record := func(path *health, traffic string, blocker *baseChain) {
		var err error
		if blocker != nil {
			err = fmt.Errorf("chain %s in the host's firewall drops %s; %s", blocker, traffic, forwardRemedy(*blocker))
		}
		if path.record(err) {
			n.Log.ErrorContext(ctx, "the host's firewall blocks VMs", "error", err)
		}
	}
	const v4, v6 = nftables.TableFamilyIPv4, nftables.TableFamilyIPv6
	record(&n.firewall.egress, "the uplink traffic of VMs", f.pathBlocker(egressFamily, vms, uplinks))
	record(&n.firewall.public, "connections to public addresses", f.pathBlocker(v4, uplinks, vms))
	record(&n.firewall.mesh4, "mesh traffic", cmp.Or(f.pathBlocker(v4, vms, mesh), f.pathBlocker(v4, mesh, vms)))
	record(&n.firewall.mesh6, "IPv6 mesh traffic", cmp.Or(f.pathBlocker(v6, vms, mesh), f.pathBlocker(v6, mesh, vms)))
	n.firewall.bridges.Store(new(n.blockedBridges(f)))
	if n.firewall.read.record(f.err) {
		n.Log.WarnContext(ctx, "failed to check whether the host's firewall blocks VMs", "error", f.err)
	}
}

// externalLinks returns the names of the uplinks, and of the mesh interface if it exists. family is
// IPv4, unless the host has only had an IPv6 default route.
func (s *shared) externalLinks() (uplinks, mesh [][]byte, family nftables.TableFamily) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, name := range s.info.uplinks {
		uplinks = append(uplinks, ifname(name))
	}
	if name := s.network.mesh(); s.view != nil && s.view.index(name) != 0 {
		mesh = append(mesh, ifname(name))
	}
	if s.lastRoute.IPv6 {
		return uplinks, mesh, nftables.TableFamilyIPv6
	}
	return uplinks, mesh, nftables.TableFamilyIPv4
}

// pathBlocker returns a chain that allows no TCP or UDP connection from any of the interfaces in
// sources to any in destinations, or nil.
func (f *firewall) pathBlocker(family nftables.TableFamily, sources, destinations [][]byte) *baseChain {
	forwarded := func(ins, outs [][]byte, state uint32) (classes []packets) {
		for _, in := range ins {
			for _, out := range outs {
				for _, protocol := range []byte{unix.IPPROTO_TCP, unix.IPPROTO_UDP} {
					classes = append(classes, packets{hook: unix.NF_INET_FORWARD, family: family, in: in, out: out, protocol: []byte{protocol}, state: state})
				}
			}
		}
		return classes
	}
	requests := forwarded(sources, destinations, expr.CtStateBitNEW)
	replies := forwarded(destinations, sources, expr.CtStateBitESTABLISHED)
	return cmp.Or(f.blocker(requests), f.blocker(replies))
}
