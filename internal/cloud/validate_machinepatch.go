package cloud

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// machineCheck returns the inputs of m's machine configuration: those of its node group, plus the
// patches that target m. patched reports whether there are any such patches.
func (s configSources) machineCheck(m *Machine) (check ConfigCheck, patched bool) {
	// Fall back to an empty group of m's role if its node group does not exist.
	g := roleGroup(cloudv1.Role(m.Labels[cloudv1.LabelRole]))
	groupName := SubName(s.tenant.Name, m.Labels[cloudv1.LabelNodeGroup])
	if i := slices.IndexFunc(s.groups, func(g *NodeGroup) bool { return g.Name == groupName }); i >= 0 {
		g = s.groups[i]
	}
	check = s.check(g)
	own := MachinePatches(s.patches, m)
	check.Patches = append(check.Patches, own...)
	return check, len(own) > 0
}

// checkMachineConfigs validates the configurations of the machines that have patches of their own.
func (s configSources) checkMachineConfigs(rules Rules, machines []*Machine) error {
	if !slices.ContainsFunc(s.patches, func(p *ConfigPatch) bool { return p.Spec.TargetMachine != "" }) {
		return nil
	}
	for _, m := range machines {
		check, patched := s.machineCheck(m)
		if !patched || m.Deleting() {
			continue
		}
		if err := rules.Talos.CheckConfig(check); err != nil {
			return fmt.Errorf("invalid configuration for machine %s, which has patches of its own: %s", m.Name, truncateError(err))
		}
		if name := s.patchedSetting(rules, check, m, machines); name != "" {
			return fmt.Errorf("machine %s gets its %s from both a patch of its own and the node group's spec.machines or the tenant's VIP", m.Name, name)
		}
	}
	return nil
}

// checkMachinePatchChange is like checkSettings for a change to the patches that target m.
func checkMachinePatchChange(rules Rules, before, after configSources, m *Machine, machines []*Machine) error {
	settings := func(s configSources, m *Machine) ConfigSettings {
		check, _ := s.machineCheck(m)
		return rules.Talos.Settings(check)
	}
	old, next := settings(before, m), settings(after, m)
	for _, name := range slices.Sorted(maps.Keys(next.Fixed)) {
		if old.Fixed != nil && old.Fixed[name] != next.Fixed[name] {
			return fmt.Errorf("%s cannot be changed while the tenant has machines", name)
		}
	}
	for _, a := range slices.SortedFunc(maps.Keys(next.Addresses), netip.Addr.Compare) {
		if old.Addresses[a] != "" {
			continue // m had this address before the change
		}
		for _, other := range machines {
			if other.Name != m.Name && settings(after, other).Addresses[a] != "" {
				return fmt.Errorf("%s gives the address %s to more than one machine", next.Addresses[a], a)
			}
		}
	}
	return nil
}
