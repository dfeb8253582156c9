package cloud

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// configSources are the objects that a tenant's machine configurations are generated from.
type configSources struct {
	tenant  *Tenant
	groups  []*NodeGroup
	patches []*ConfigPatch
}

// check returns the inputs of g's machine configuration, including its patches. It validates nothing.
func (s configSources) check(g *NodeGroup) ConfigCheck {
	check := groupConfigCheck(s.tenant, g)
	check.Patches = Layers(&s.tenant.Spec, s.patches, check.Role, g.Spec.ConfigPatches)
	return check
}

// roleGroup returns a node group that stands for any future group of a role.
func roleGroup(role cloudv1.Role) *NodeGroup {
	g := &NodeGroup{}
	g.Labels = map[string]string{cloudv1.LabelRole: string(role)}
	return g
}

// checkSettings returns an error if a change gives two machines one address, pins an unsupported image or, once the
// tenant has machines, alters a fixed setting. It compares generated configurations, so it does not matter
// which patch does it, or how. Problems that exist before the change are tolerated.
func checkSettings(rules Rules, before, after configSources, machines []*Machine) error {
	if err := checkMachinePatchChanges(rules, before, after, machines); err != nil {
		return err
	}
	if len(machines) > 0 {
		futureGroups := []*NodeGroup{roleGroup(cloudv1.RoleControlPlane), roleGroup(cloudv1.RoleWorker)}
		for _, g := range slices.Concat(after.groups, futureGroups) {
			if name := changedSetting(rules, before, after, g, machines); name != "" {
				return fmt.Errorf("%s cannot be changed while the tenant has machines", name)
			}
		}
	}
	if err := after.checkMachineSettings(rules); err != nil {
		return err
	}
	if err := checkHostnames(rules, before, after, machines); err != nil {
		return err
	}
	if err := checkVersionSkew(rules, before, after, machines); err != nil {
		return err
	}
	shared := after.sharedAddresses(rules)
	if len(shared) == 0 {
		return nil
	}
	known := before.sharedAddresses(rules)
	for _, a := range slices.SortedFunc(maps.Keys(shared), netip.Addr.Compare) {
		if known[a] == "" {
			return fmt.Errorf("%s gives the address %s to more than one machine; "+
				"set it in a node group's spec.machines, or in the configPatches of one with a count of 1", shared[a], a)
		}
	}
	return nil
}

// checkHostnames returns an error if a change of patches would rename a configured machine. A paused
// tenant is exempt, so that a hostname can move between objects; the rollout checks the result.
func checkHostnames(rules Rules, before, after configSources, machines []*Machine) error {
	if after.tenant.Spec.Paused {
		return nil
	}
	previous := before.resolve(machines)
	for i, m := range after.resolve(machines) {
		from, to := before.machineCheck(previous[i]), after.machineCheck(m)
		leaving := m.Deleting() || m.Status.Stage == cloudv1.StageRemoving
		if leaving || !configured(m) || slices.Equal(from.Patches, to.Patches) {
			continue
		}
		oldName, _, _ := strings.Cut(rules.Talos.Settings(from).Hostname, ".")
		newName, _, _ := strings.Cut(rules.Talos.Settings(to).Hostname, ".")
		newName = cmp.Or(newName, SettingsOf(m).Entry.Hostname)
		running := m.Status.Network.Hostname
		dropsName := newName == "" && strings.EqualFold(oldName, running)
		setsOtherName := newName != "" && newName != oldName && !strings.EqualFold(newName, running)
		if running != "" && (dropsName || setsOtherName) {
			return fmt.Errorf("the hostname of machine %s cannot be changed from %s, because its Node and local volumes would be orphaned; "+
				"remove the machine first, or pause the tenant to move the hostname to another object", DisplayName(m), running)
		}
	}
	return nil
}

// changedSetting returns the first fixed setting of g that the change alters, or "". A group without
// machines may also change a setting to the value that a group with machines already uses.
func changedSetting(rules Rules, before, after configSources, g *NodeGroup, machines []*Machine) string {
	populated := func(g *NodeGroup) bool {
		_, name := SplitName(g.Name)
		return g.Name != "" && slices.ContainsFunc(machines, func(m *Machine) bool { return m.Labels[cloudv1.LabelNodeGroup] == name })
	}
	old := roleGroup(GroupRole(g))
	if i := slices.IndexFunc(before.groups, func(o *NodeGroup) bool { return o.Name == g.Name }); i >= 0 {
		old = before.groups[i]
	}
	from, to := before.check(old), after.check(g)
	if slices.Equal(from.Patches, to.Patches) {
		return "" // The spec's own fields have their own checks.
	}
	oldValues := rules.Talos.Settings(from).Fixed
	newValues := rules.Talos.Settings(to).Fixed
	for _, name := range slices.Sorted(maps.Keys(newValues)) {
		inUse := func(o *NodeGroup) bool {
			mustAgree := GroupRole(o) == GroupRole(g) || strings.HasPrefix(name, "cluster.network.")
			return mustAgree && populated(o) && rules.Talos.Settings(before.check(o)).Fixed[name] == newValues[name]
		}
		if name == "cluster.network.cni.name" && oldValues[name] == CNINone && before.tenant.Spec.Plugins.CNI.Type != CNICilium {
			continue // A cluster without a CNI may get one.
		}
		if oldValues == nil || oldValues[name] == newValues[name] {
			continue
		}
		if populated(g) {
			return name
		}
		// An empty group is free to choose its encryption, which concerns only its own machines.
		if name != SettingEncryption && !slices.ContainsFunc(before.groups, inUse) {
			return name
		}
	}
	return ""
}

// sharedAddresses returns the static addresses that several machines get, with their fields.
func (s configSources) sharedAddresses(rules Rules) map[netip.Addr]string {
	shared := map[netip.Addr]string{}
	users := map[netip.Addr]int{}
	for _, g := range s.groups {
		check := s.check(g)
		if g.Deleting() || len(check.Patches) == 0 {
			continue
		}
		for a, field := range rules.Talos.Settings(check).Addresses {
			users[a] += g.Spec.Count
			if users[a] > 1 {
				shared[a] = field
			}
		}
	}
	return shared
}
