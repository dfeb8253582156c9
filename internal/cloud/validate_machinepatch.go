package cloud

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// machineCheck describes the configuration of m, and reports whether m has patches of its own.
func (s configSources) machineCheck(m *Machine) (check ConfigCheck, patched bool) {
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
		if check, patched := s.machineCheck(m); patched && !m.Deleting() {
			if err := rules.Talos.CheckConfig(check); err != nil {
				return fmt.Errorf("invalid configuration for machine %s, which has patches of its own: %s", m.Name, truncateError(err))
			}
			if name := s.patchedSetting(rules, check, m, machines); name != "" {
				return fmt.Errorf("machine %s gets its %s from both a patch of its own and the node group's spec.machines or the tenant's VIP", m.Name, name)
			}
		}
	}
	return nil
}

// checkMachineSettings is like checkSettings for a change to the patches that target m.
func checkMachineSettings(rules Rules, before, after configSources, m *Machine, machines []*Machine) error {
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
		for _, other := range machines {
			if old.Addresses[a] == "" && other.Name != m.Name && settings(after, other).Addresses[a] != "" {
				return fmt.Errorf("%s gives the address %s to more than one machine", next.Addresses[a], a)
			}
		}
	}
	return nil
}
