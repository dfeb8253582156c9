package cloud

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

// ConfigPatch is a stored config patch, named "<tenant>/<name>".
type ConfigPatch = store.Resource[cloudv1.ConfigPatchSpec, cloudv1.ConfigPatchStatus]

// ConfigPatches accesses stored config patches.
var ConfigPatches = store.Type[cloudv1.ConfigPatchSpec, cloudv1.ConfigPatchStatus]{Kind: store.Kind{Name: "configpatch", Version: 1}}

// Layers returns the patches for machines of a role, in the order in which they apply: the tenant's
// inline patches, objects without a role by name, objects with that role by name, and the node
// group's inline patches. It skips objects that are being deleted or target one machine.
func Layers(spec *cloudv1.TenantSpec, objects []*ConfigPatch, role cloudv1.Role, group []cloudv1.InlinePatch) []string {
	objects = slices.SortedFunc(slices.Values(objects), func(a, b *ConfigPatch) int { return cmp.Compare(a.Name, b.Name) })
	out := patchTexts(spec.ConfigPatches)
	for _, target := range []cloudv1.Role{"", role} {
		for _, p := range objects {
			if p.Spec.TargetRole == target && p.Spec.TargetMachine == "" && !p.Deleting() {
				out = append(out, p.Spec.Patch)
			}
		}
	}
	return append(out, patchTexts(group)...)
}

// MachinePatches returns the patches for m alone, which apply after its [Layers]: the [CertificatePatch]
// of an Atlas VM, the labels and patches of its entry in spec.machines, and the objects that target it, by name.
func MachinePatches(objects []*ConfigPatch, m *Machine) (out []string) {
	if m.Labels[cloudv1.LabelProvider] == ClassAtlas {
		out = append(out, CertificatePatch(cloudv1.Role(m.Labels[cloudv1.LabelRole]), HostOf(m)))
	}
	entry := SettingsOf(m).Entry
	out = slices.Concat(out, labelPatches(entry), patchTexts(entry.ConfigPatches))
	own := slices.DeleteFunc(slices.Clone(objects), func(p *ConfigPatch) bool { return !Targets(p, m) || p.Deleting() })
	slices.SortFunc(own, func(a, b *ConfigPatch) int { return cmp.Compare(a.Name, b.Name) })
	for _, p := range own {
		out = append(out, p.Spec.Patch)
	}
	return out
}

func labelPatches(e cloudv1.MachineSettings) []string {
	if len(e.Labels) == 0 {
		return nil
	}
	text, _ := json.Marshal(e.Labels) // Strings always marshal.
	return []string{fmt.Sprintf(`{"machine":{"nodeLabels":%s}}`, text)}
}

// HasOwnPatch reports whether the user has patched m alone, in its entry or with one of the objects.
func HasOwnPatch(objects []*ConfigPatch, m *Machine) bool {
	entry := SettingsOf(m).Entry
	if len(entry.Labels) > 0 || len(entry.ConfigPatches) > 0 {
		return true
	}
	return slices.ContainsFunc(objects, func(p *ConfigPatch) bool { return Targets(p, m) })
}

// Targets reports whether the targetMachine of p refers to m. Addresses and observed hostnames do not
// count, because DHCP or the patch itself can change them.
func Targets(p *ConfigPatch, m *Machine) bool {
	target := p.Spec.TargetMachine
	if target == "" {
		return false
	}
	return TargetsHardware(p, m) || target == slotName(m.Labels, m.Annotations) || target == SettingsOf(m).Entry.Hostname
}

// TargetsHardware reports whether p targets m by an identifier that no successor of m can have.
func TargetsHardware(p *ConfigPatch, m *Machine) bool {
	return p.Spec.TargetMachine != "" && hasID(m, p.Spec.TargetMachine)
}

// Unmatched reports whether p targets a machine that is not among the given ones.
func Unmatched(p *ConfigPatch, machines []*Machine) bool {
	return p.Spec.TargetMachine != "" && !slices.ContainsFunc(machines, func(m *Machine) bool { return Targets(p, m) })
}

// StrayPatch returns a patch whose target is probably mistyped, or nil: the target is unknown, and too
// few machines are still expected for each such target to be one of them.
func StrayPatch(objects []*ConfigPatch, groups []*NodeGroup, machines []*Machine) (stray *ConfigPatch) {
	targets := map[string]bool{}
	for _, p := range objects {
		outlivesMachine := meta.Protected(p.Annotations)
		declared := func(g *NodeGroup) bool { return declaresName(g, p.Spec.TargetMachine) }
		if Unmatched(p, machines) && !p.Deleting() && !outlivesMachine && !slices.ContainsFunc(groups, declared) {
			targets[strings.ToLower(p.Spec.TargetMachine)] = true
			stray = cmp.Or(stray, p)
		}
	}
	if stray == nil {
		return nil
	}
	expected := 0
	for _, g := range groups {
		observed := slices.DeleteFunc(activeMembers(g, machines), func(m *Machine) bool { return m.Status.TalosVersion == "" })
		if !g.Deleting() {
			expected += max(0, g.Spec.Count-len(observed))
		}
	}
	if len(targets) <= expected {
		return nil
	}
	return stray
}

// declaresName reports whether name is a slot of g, or the hostname in one of its entries.
func declaresName(g *NodeGroup, name string) bool {
	_, group := SplitName(g.Name)
	index, inGroup := strings.CutPrefix(name, group+"-")
	if _, err := strconv.ParseUint(index, 10, 16); inGroup && err == nil {
		return true
	}
	return slices.ContainsFunc(g.Spec.Machines, func(e cloudv1.MachineSettings) bool { return e.Hostname == name })
}
