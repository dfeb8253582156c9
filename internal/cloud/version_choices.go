package cloud

import (
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"
	utilversion "k8s.io/apimachinery/pkg/util/version"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// VersionChoices returns the combinations of the given releases that the version rules allow for
// c.Old, or for a new tenant if that is nil. It ignores c.New and c.Patches.
func (c TenantChange) VersionChoices(rules Rules, talos, kubernetes []string) cloudv1.TenantVersions {
	out := cloudv1.TenantVersions{
		TalosVersion: cloudv1.DefaultTalosVersion, KubernetesVersion: cloudv1.DefaultKubernetesVersion,
		Items: []cloudv1.VersionChoice{},
	}
	if c.Old != nil {
		out.TalosVersion = c.Old.Spec.TalosVersion
		out.KubernetesVersion = c.Old.Spec.KubernetesVersion
	}
	kubernetes = c.candidateVersions(kubernetes, out.KubernetesVersion, kubernetesOf)
	for _, talosVersion := range c.candidateVersions(talos, out.TalosVersion, talosOf) {
		choice := cloudv1.VersionChoice{TalosVersion: talosVersion}
		for _, kubernetesVersion := range kubernetes {
			c.New = &Tenant{Spec: cloudv1.TenantSpec{TalosVersion: talosVersion, KubernetesVersion: kubernetesVersion}}
			if len(c.validateVersions(rules, field.NewPath("spec"))) == 0 {
				choice.KubernetesVersions = append(choice.KubernetesVersions, kubernetesVersion)
			}
		}
		if len(choice.KubernetesVersions) > 0 {
			out.Items = append(out.Items, choice)
		}
	}
	return out
}

// candidateVersions returns the releases and the current version, newest first. For a tenant with
// machines, it includes an older version only if one of them runs it, so that an upgrade can be reverted.
func (c TenantChange) candidateVersions(releases []string, current string, running func(*Machine) string) []string {
	list := []string{current}
	for _, release := range releases {
		if len(c.Machines) == 0 || newestFirst(release, current) < 0 {
			list = append(list, release)
		}
	}
	for _, m := range c.Machines {
		if v := running(m); semanticVersion.MatchString(v) && !m.Status.Maintenance {
			list = append(list, v)
		}
	}
	slices.SortFunc(list, newestFirst)
	return slices.Compact(list)
}

// newestFirst orders versions. It returns 0 if either is malformed.
func newestFirst(a, b string) int {
	parsed, err := utilversion.ParseSemantic(b)
	if err != nil {
		return 0
	}
	order, _ := parsed.Compare(a)
	return order
}
