package cloud

import (
	"fmt"
	"maps"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// An addressRule reports whether an address in a node group's spec refers to a machine.
type addressRule func(m *Machine, address string) bool

// HasAddress reports whether address is the current management address of m.
func HasAddress(m *Machine, address string) bool {
	return SameAddress(m.Spec.ManagementAddress, address)
}

func wasListedAs(m *Machine, address string) bool {
	return SameAddress(m.Status.ListedAddress, address)
}

// IsListedAs reports whether an address in a provider config can refer to m. Former addresses count
// too; otherwise a new DHCP lease would remove m from its node group and wipe it.
func IsListedAs(m *Machine, address string) bool {
	matches := func(a string) bool { return SameAddress(a, address) }
	return HasAddress(m, address) || slices.ContainsFunc(m.Spec.FormerAddresses, matches)
}

// MatchAddresses returns the machine that each address in a node group's list refers to, by address.
// An address stays with the hardware that it first referred to, whoever has its DHCP lease now. Only
// a newly listed address refers to the machine that has it.
func MatchAddresses(machines []*Machine, addresses []string) map[string]*Machine {
	return matchAddresses(machines, addresses, wasListedAs, HasAddress)
}

// MatchCurrentAddresses is like [MatchAddresses], but prefers the machine that has each address now.
// The addresses that it leaves unmatched are those at which to look for new machines.
func MatchCurrentAddresses(machines []*Machine, addresses []string) map[string]*Machine {
	return matchAddresses(machines, addresses, HasAddress)
}

// matchAddresses pairs addresses with machines by each rule in turn. It then revises the pairs where
// that lets another machine be matched, because an unmatched machine is wiped.
func matchAddresses(machines []*Machine, addresses []string, rules ...addressRule) map[string]*Machine {
	listed := map[string]*Machine{}
	unmatched := slices.Clone(machines)
	for _, rule := range rules {
		unmatched = slices.DeleteFunc(unmatched, func(m *Machine) bool {
			i := slices.IndexFunc(addresses, func(a string) bool { return listed[a] == nil && rule(m, a) })
			if i >= 0 {
				listed[addresses[i]] = m
			}
			return i >= 0
		})
	}
	// match gives m a free address, or one whose machine can move to another (bipartite matching).
	var match func(m *Machine, tried map[string]bool) bool
	match = func(m *Machine, tried map[string]bool) bool {
		for _, a := range addresses {
			if tried[a] || !IsListedAs(m, a) {
				continue
			}
			tried[a] = true
			if listed[a] == nil || match(listed[a], tried) {
				listed[a] = m
				return true
			}
		}
		return false
	}
	for _, m := range unmatched {
		match(m, map[string]bool{})
	}
	return listed
}

// ListedAddresses returns the addresses in the provider config of g, in canonical form.
func ListedAddresses(g *NodeGroup) []string {
	parsed, _ := ConfigAddresses(g.Spec.ProviderConfig, nil)
	addresses := make([]string, len(parsed))
	for i, a := range parsed {
		addresses[i] = a.String()
	}
	return addresses
}

// EntryState tells how a machine relates to the spec.machines of its node group.
type EntryState int

// The entry states.
const (
	HasEntry  EntryState = iota
	NoEntry              // it never had one, or it stayed in the group when its entry was removed
	LostEntry            // its entry has been removed, and the machine may be meant to leave with it
)

// EntryStates returns the state of each of the members of g, by machine name.
func EntryStates(g *NodeGroup, members []*Machine) map[string]EntryState {
	index, _ := matchEntries(g.Spec.Machines, members)
	states := map[string]EntryState{}
	for _, m := range members {
		_, matched := index[m.Name]
		switch stored := SettingsOf(m); {
		case matched:
			states[m.Name] = HasEntry
		case stored.Entry.Match == "" || stored.Detached:
			states[m.Name] = NoEntry
		default:
			states[m.Name] = LostEntry
		}
	}
	return states
}

// MarkedForRemoval reports whether the user has chosen m as the first to leave in a scale-down.
func MarkedForRemoval(m *Machine) bool {
	value, ok := m.Annotations[cloudv1.AnnotationDeleteMachine]
	return ok && value != "false"
}

// validateUnlisting rejects a change of the listed addresses if it is unclear which machine the user
// wants to remove, as it is after machines have swapped DHCP leases.
func (c NodeGroupChange) validateUnlisting(at *field.Path) field.ErrorList {
	addresses := ListedAddresses(c.New)
	if c.Old == nil || len(addresses) == 0 || slices.Equal(addresses, ListedAddresses(c.Old)) {
		return nil
	}
	members := activeMembers(c.New, c.Machines)
	kept := slices.Collect(maps.Values(MatchAddresses(members, addresses)))
	keptByLease := slices.Collect(maps.Values(MatchCurrentAddresses(members, addresses)))
	before, after := EntryStates(c.Old, members), EntryStates(c.New, members)
	losesEntry := func(m *Machine) bool { return before[m.Name] == HasEntry && after[m.Name] != HasEntry }
	for _, m := range members {
		if slices.Contains(kept, m) || losesEntry(m) || MarkedForRemoval(m) {
			continue
		}
		for _, other := range kept {
			mayBeMeant := !slices.Contains(keptByLease, other) && slices.Contains(keptByLease, m)
			if mayBeMeant || losesEntry(other) {
				return field.ErrorList{field.Forbidden(at, fmt.Sprintf(
					"this would wipe %s and keep %s, which may be the reverse of what you intend; "+
						"annotate the machine that should leave with %s=true, and remove the address that it is listed as",
					describeListing(m), describeListing(other), cloudv1.AnnotationDeleteMachine))}
			}
		}
	}
	return nil
}

func describeListing(m *Machine) string {
	return fmt.Sprintf("machine %s (%s, listed as %s, now at %s)", DisplayName(m), m.Status.Network.Hostname, m.Status.ListedAddress, m.Spec.ManagementAddress)
}
