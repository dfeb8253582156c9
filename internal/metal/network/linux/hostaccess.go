package linux

import (
	"cmp"
	"context"
	"maps"
	"net"
	"net/netip"
	"slices"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
)

// resolveInterval is how often the server's name is resolved again.
const resolveInterval = 30 * time.Second

// hostAccess returns the connections to its host that a VM may open. own has the host's addresses, and
// server is the rule that matches the server's.
func hostAccess(spec metalv1.NetworkSpec, own []netip.Addr, server metalv1.FirewallRule) (granted []metalv1.FirewallRule) {
	if spec.Egress != metalv1.EgressUplink {
		return nil
	}
	grant := func(rule metalv1.FirewallRule, everyAddress bool) {
		named := rule.Prefixes
		rule.Prefixes = nil
		for _, a := range own {
			if everyAddress || slices.Contains(named, single(a)) {
				rule.Prefixes = append(rule.Prefixes, single(a))
			}
		}
		if len(rule.Prefixes) > 0 {
			granted = append(granted, rule)
		}
	}
	if spec.Firewall.Enabled {
		for _, rule := range spec.Firewall.Egress {
			grant(rule, false)
		}
	}
	if spec.ReachServer {
		// If the host knows the server by a loopback address, guests know it by one of the others.
		grant(server, slices.ContainsFunc(server.Prefixes, func(p netip.Prefix) bool { return p.Addr().IsLoopback() }))
	}
	return granted
}

// ownAddresses returns the sorted addresses of the host, except those that no other machine can use.
func (v *view) ownAddresses() (own []netip.Addr) {
	for e := range v.state {
		if e.kind == address && e.addr.IsGlobalUnicast() {
			own = append(own, e.addr)
		}
	}
	slices.SortFunc(own, netip.Addr.Compare)
	return slices.Compact(own)
}

// setAccess changes the connections to the host that the slot may open. The caller holds s.mu.
func (s *shared) setAccess(slot int, rules []metalv1.FirewallRule) error {
	before := s.access
	if digest(before[slot]) == digest(rules) {
		return nil
	}
	s.access = maps.Clone(before)
	s.access[slot] = rules
	if rules == nil {
		delete(s.access, slot)
	}
	err := s.ensureTable()
	if err != nil {
		s.access = before // so that the next call retries
	}
	return err
}

// watchServer follows the addresses of the server until ctx is done. It keeps the last ones while the
// server's name does not resolve.
func (n *Network) watchServer(ctx context.Context) {
	if n.Server == nil {
		return
	}
	var lookups health
	for ctx.Err() == nil {
		addresses, err := net.DefaultResolver.LookupNetIP(ctx, "ip", n.Server.Hostname())
		if lookups.record(err) {
			n.Log.WarnContext(ctx, "failed to resolve the server; if it runs on this host, VMs may not reach it", "error", err)
		}
		if err != nil {
			pause(ctx, pollInterval)
			continue
		}
		n.setServerAddresses(addresses)
		pause(ctx, resolveInterval)
	}
}

func (n *Network) setServerAddresses(addresses []netip.Addr) {
	defaultPort := "443"
	if n.Server.Scheme == "http" {
		defaultPort = "80"
	}
	rule := metalv1.FirewallRule{Protocol: "tcp", Ports: cmp.Or(n.Server.Port(), defaultPort)}
	for _, a := range addresses {
		rule.Prefixes = append(rule.Prefixes, single(a.Unmap()))
	}
	slices.SortFunc(rule.Prefixes, netip.Prefix.Compare)
	n.shared.mu.Lock()
	defer n.shared.mu.Unlock()
	if !slices.Equal(rule.Prefixes, n.shared.server.Prefixes) {
		n.shared.server = rule
		n.suspect(&n.hostChanged)
	}
}
