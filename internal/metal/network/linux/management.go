package linux

import (
	"fmt"
	"maps"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/binaryutil"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
)

// SetManagementEndpoints replaces the endpoints that are closed to guests. Run retries a failure. Call it before
// anything else after a restart, or the host's table would be written without them.
func (n *Network) SetManagementEndpoints(all []metalv1.ManagementEndpoints) {
	n.shared.mu.Lock()
	defer n.shared.mu.Unlock()
	if digest(all) == digest(n.shared.management) {
		return
	}
	n.shared.management = all
	if n.shared.inUse && n.shared.ensureTable() != nil {
		n.suspect(&n.hostChanged) // which retries, and reports the fault
	}
}

// Listeners returns the host's addresses and [Config.ManagementPorts].
func (n *Network) Listeners() metalv1.Listeners {
	l := metalv1.Listeners{Ports: n.ManagementPorts}
	if own := n.shared.addresses.Load(); own != nil {
		l.Addresses = *own
	}
	return l
}

// setManagementAccess changes whether a slot may reach management endpoints. The caller holds s.mu.
func (s *shared) setManagementAccess(slot int, allowed bool) error {
	before := s.managers
	if before[slot] == allowed {
		return nil
	}
	s.managers = maps.Clone(before)
	s.managers[slot] = true
	if !allowed {
		delete(s.managers, slot)
	}
	err := s.ensureTable()
	if err != nil {
		s.managers = before // so that the next call retries
	}
	return err
}

// buildClosedEndpoints adds a set for the addresses of each element of Management and each family. It returns
// matches for the packets to those endpoints.
func (h hostRules) buildClosedEndpoints(r *ruleset) (matches [][]expr.Any) {
	for i, e := range h.Management {
		for _, keyType := range []nftables.SetDatatype{nftables.TypeIPAddr, nftables.TypeIP6Addr} {
			var elements []nftables.SetElement
			for _, a := range e.Addresses {
				if key := a.Unmap().AsSlice(); len(key) == int(keyType.Bytes) {
					elements = append(elements, nftables.SetElement{Key: key})
				}
			}
			if len(elements) == 0 {
				continue
			}
			name := fmt.Sprintf("management_%d_%s", i, keyType.Name)
			toAddress := inSet(r.set(&nftables.Set{Name: name, KeyType: keyType, KeyByteOrder: binaryutil.BigEndian}, elements), false)
			for _, port := range e.TCP {
				matches = append(matches, slices.Concat(l4(unix.IPPROTO_TCP), ports(port, port), toAddress))
			}
			for _, port := range e.UDP {
				matches = append(matches, slices.Concat(l4(unix.IPPROTO_UDP), ports(port, port), toAddress))
			}
		}
	}
	return matches
}

// buildManagement returns a chain that rejects the packets that match closed, unless they are from one of Managers.
func (h hostRules) buildManagement(r *ruleset, name string, closed [][]expr.Any) *nftables.Chain {
	c := r.chain(name)
	for _, slot := range h.Managers {
		r.rule(c, iif(names{h.Prefix}.veth(slot)), verdict(expr.VerdictReturn))
	}
	for _, match := range closed {
		r.rule(c, match, reject())
	}
	return c
}
