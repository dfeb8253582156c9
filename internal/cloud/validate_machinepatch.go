package cloud

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// machineCheck returns the inputs of m's machine configuration: those of its node group, plus the
// patches that target m.
func (s configSources) machineCheck(m *Machine) ConfigCheck {
	// Fall back to an empty group of m's role if its node group does not exist.
	g := roleGroup(cloudv1.Role(m.Labels[cloudv1.LabelRole]))
	groupName := SubName(s.tenant.Name, m.Labels[cloudv1.LabelNodeGroup])
	if i := slices.IndexFunc(s.groups, func(g *NodeGroup) bool { return g.Name == groupName }); i >= 0 {
		g = s.groups[i]
	}
	check := s.check(g)
	check.Patches = append(check.Patches, MachinePatches(s.patches, m)...)
	return check
}

// resolve returns the machines with the settings, and hence the patches, that s gives them.
func (s configSources) resolve(machines []*Machine) []*Machine {
	return WithResolvedSettings(s.tenant, s.groups, machines)
}

// standIn returns a machine that represents whichever one will get the entry e of g.
func standIn(g *NodeGroup, e cloudv1.MachineSettings) *Machine {
	_, group := SplitName(g.Name)
	m := &Machine{}
	m.Name = e.Match
	m.Labels = map[string]string{cloudv1.LabelNodeGroup: group, cloudv1.LabelRole: string(GroupRole(g))}
	m.Status.Settings = &cloudv1.ResolvedSettings{Entry: e}
	return m
}

// SlotStandIn returns a machine that represents whichever one will fill a slot of g, such as "workers-0".
func SlotStandIn(g *NodeGroup, slot string) *Machine {
	m := standIn(g, cloudv1.MachineSettings{Match: slot})
	m.Annotations = map[string]string{cloudv1.AnnotationSlot: strings.TrimPrefix(slot, m.Labels[cloudv1.LabelNodeGroup]+"-")}
	return m
}

// futureInstances returns stand-ins for the machines that a provider has yet to create, and a patch targets.
func (s configSources) futureInstances(machines []*Machine) (future []*Machine) {
	for _, g := range s.groups {
		if g.Spec.ProviderClass == metalClass || g.Deleting() {
			continue
		}
		for _, p := range s.patches {
			if declaresName(g, p.Spec.TargetMachine) && Unmatched(p, machines) && Unmatched(p, future) {
				future = append(future, SlotStandIn(g, p.Spec.TargetMachine))
			}
		}
	}
	return future
}

// checkFutureInstances validates the configurations that instances will boot with. Unlike a registered
// machine, an instance does not wait for the controller to check it.
func (s configSources) checkFutureInstances(rules Rules, machines []*Machine) error {
	future := s.futureInstances(machines)
	for _, m := range future {
		own := s.machineCheck(m)
		unpatched := &Machine{}
		unpatched.Labels = m.Labels
		settings := rules.Talos.Settings(own)
		err := cmp.Or(rules.Talos.CheckConfig(own), settings.CheckShared(rules.Talos.Settings(s.machineCheck(unpatched))))
		if settings.Hostname != "" || len(settings.Addresses) > 0 {
			for _, other := range slices.Concat(machines, future) {
				if other != m {
					err = cmp.Or(err, settings.CheckDistinct(other, rules.Talos.Settings(s.machineCheck(other))))
				}
			}
		}
		if err != nil {
			return fmt.Errorf("invalid configuration for machine %s, which has patches of its own: %s", DisplayName(m), truncateError(err))
		}
	}
	return nil
}

// patchedMachines returns the machines that have patches of their own, with stand-ins for those that
// spec.machines still expects.
func (s configSources) patchedMachines(machines []*Machine) []*Machine {
	all := s.resolve(machines)
	for _, g := range s.groups {
		for _, e := range g.Spec.Machines {
			if !g.Deleting() && !slices.ContainsFunc(all, func(m *Machine) bool { return SettingsOf(m).Entry.Match == e.Match }) {
				all = append(all, standIn(g, e))
			}
		}
	}
	return slices.DeleteFunc(all, func(m *Machine) bool { return m.Deleting() || !HasOwnPatch(s.patches, m) })
}

// checkMachineConfigs validates the configurations of the machines that have patches of their own.
func (s configSources) checkMachineConfigs(rules Rules, machines []*Machine) error {
	for _, m := range s.patchedMachines(machines) {
		check := s.machineCheck(m)
		if err := rules.Talos.CheckConfig(check); err != nil {
			return fmt.Errorf("invalid configuration for machine %s, which has patches of its own: %s", DisplayName(m), truncateError(err))
		}
		if err := rules.Talos.Settings(check).CheckOverlap(SettingsOf(m)); err != nil {
			return fmt.Errorf("machine %s: %w", DisplayName(m), err)
		}
	}
	return s.checkFutureInstances(rules, machines)
}

// checkFutureTarget validates the patches for a machine that has not joined yet. Its node group is
// unknown, so they must suit any one. The controller checks them again before it installs the machine.
func (s configSources) checkFutureTarget(rules Rules, target string) (err error) {
	for _, g := range slices.Concat([]*NodeGroup{roleGroup(cloudv1.RoleControlPlane), roleGroup(cloudv1.RoleWorker)}, s.groups) {
		check := s.machineCheck(standIn(g, cloudv1.MachineSettings{Match: target}))
		problem := cmp.Or(rules.Talos.CheckConfig(check), rules.Talos.Settings(check).CheckShared(rules.Talos.Settings(s.check(g))))
		if problem == nil {
			return nil
		}
		err = cmp.Or(err, problem)
	}
	return fmt.Errorf("invalid configuration for machine %s: %s", target, truncateError(err))
}

// checkMachinePatchChanges is like checkSettings for changes to the patches of single machines.
func checkMachinePatchChanges(rules Rules, before, after configSources, machines []*Machine) error {
	previous, current := before.resolve(machines), after.resolve(machines)
	settings := sync.OnceValue(func() (list []ConfigSettings) {
		for _, m := range current {
			list = append(list, rules.Talos.Settings(after.machineCheck(m)))
		}
		return list
	})
	for i, m := range current {
		if slices.Equal(MachinePatches(before.patches, previous[i]), MachinePatches(after.patches, m)) {
			continue
		}
		old, next := rules.Talos.Settings(before.machineCheck(previous[i])), settings()[i]
		if name := next.differingSetting(old); name != "" {
			return fmt.Errorf("%s cannot be changed while the tenant has machines", name)
		}
		for _, a := range slices.SortedFunc(maps.Keys(next.Addresses), netip.Addr.Compare) {
			if old.Addresses[a] != "" {
				continue // m had this address before the change
			}
			for j, other := range current {
				taken := settings()[j].Addresses[a] != "" || usesAddress(other, a.String())
				if j != i && taken {
					return fmt.Errorf("%s gives the address %s to more than one machine", next.Addresses[a], a)
				}
			}
		}
	}
	return nil
}

// differingSetting returns the first fixed setting that has another value in other, or "".
func (c ConfigSettings) differingSetting(other ConfigSettings) string {
	for _, name := range slices.Sorted(maps.Keys(c.Fixed)) {
		if other.Fixed != nil && other.Fixed[name] != c.Fixed[name] {
			return name
		}
	}
	return ""
}

// CheckShared returns an error if a machine's settings override one that its whole node group must share.
func (c ConfigSettings) CheckShared(group ConfigSettings) error {
	if name := c.differingSetting(group); name != "" {
		return fmt.Errorf("%s cannot be set for a single machine", name)
	}
	return nil
}

// CheckOverlap returns an error if patches set something that a machine's own settings set as well.
func (c ConfigSettings) CheckOverlap(own cloudv1.ResolvedSettings) error {
	address, _ := netip.ParseAddr(StaticHost(own.Entry))
	vip, _ := netip.ParseAddr(own.VIP)
	var name string
	switch {
	case own.Entry.Hostname != "" && c.Hostname != "":
		name = "hostname"
	case len(own.Entry.Nameservers) > 0 && len(c.Nameservers) > 0:
		name = "nameservers"
	case c.Addresses[address] != "" || slices.Contains(c.VIPs, vip):
		name = "address"
	default:
		return nil
	}
	return fmt.Errorf("it gets its %s from both a patch and the node group's spec.machines or the tenant's VIP", name)
}

// CheckDistinct returns an error if c has a hostname or an address that another machine uses, or is
// about to get with the settings planned.
func (c ConfigSettings) CheckDistinct(other *Machine, planned ConfigSettings) error {
	hostname, _, _ := strings.Cut(c.Hostname, ".")
	if hostname != "" && (c.Hostname == planned.Hostname || usesHostname(other, hostname)) {
		return fmt.Errorf("machine %s also has the hostname %s", DisplayName(other), hostname)
	}
	for _, a := range slices.SortedFunc(maps.Keys(c.Addresses), netip.Addr.Compare) {
		if planned.Addresses[a] != "" || usesAddress(other, a.String()) {
			return fmt.Errorf("machine %s also has the address %s", DisplayName(other), a)
		}
	}
	return nil
}

// PatchedAddresses returns the static addresses and VIPs that the patches of a tenant assign, including
// those for machines that have yet to join. The value is true if a running machine's own patch does.
func PatchedAddresses(rules Rules, t *Tenant, groups []*NodeGroup, patches []*ConfigPatch, machines []*Machine) map[netip.Addr]bool {
	s := configSources{t, groups, patches}
	found := map[netip.Addr]bool{}
	add := func(check ConfigCheck, running bool) {
		if len(check.Patches) == 0 {
			return
		}
		settings := rules.Talos.Settings(check)
		for _, a := range slices.AppendSeq(slices.Clone(settings.VIPs), maps.Keys(settings.Addresses)) {
			found[a] = found[a] || running
		}
	}
	for _, g := range groups {
		add(s.check(g), false)
	}
	patched := s.patchedMachines(machines)
	for _, m := range patched {
		add(s.machineCheck(m), configured(m))
	}
	for _, p := range patches {
		if Unmatched(p, patched) {
			future := standIn(roleGroup(cloudv1.RoleControlPlane), cloudv1.MachineSettings{Match: p.Spec.TargetMachine})
			add(s.machineCheck(future), false)
		}
	}
	return found
}
