package cloud

import (
	"cmp"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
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

// MachinePatches returns the patches that target only m, sorted by name. For an Atlas VM, its
// [CertificatePatch] comes first. The patches apply after m's [Layers].
func MachinePatches(objects []*ConfigPatch, m *Machine) (out []string) {
	if m.Labels[cloudv1.LabelProvider] == ClassAtlas {
		out = append(out, CertificatePatch(cloudv1.Role(m.Labels[cloudv1.LabelRole]), HostOf(m)))
	}
	own := slices.DeleteFunc(slices.Clone(objects), func(p *ConfigPatch) bool {
		return p.Spec.TargetMachine == "" || p.Spec.TargetMachine != m.Name || p.Deleting()
	})
	slices.SortFunc(own, func(a, b *ConfigPatch) int { return cmp.Compare(a.Name, b.Name) })
	for _, p := range own {
		out = append(out, p.Spec.Patch)
	}
	return out
}

// HasOwnPatch reports whether one of the objects targets only m.
func HasOwnPatch(objects []*ConfigPatch, m *Machine) bool {
	return slices.ContainsFunc(objects, func(p *ConfigPatch) bool { return p.Spec.TargetMachine == m.Name })
}
