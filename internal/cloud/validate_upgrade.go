package cloud

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"
	utilversion "k8s.io/apimachinery/pkg/util/version"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// validateUpgrades rejects versions that the tenant's machines cannot be upgraded to.
func (c TenantChange) validateUpgrades(rules Rules, at *field.Path) field.ErrorList {
	if c.Old == nil || len(c.Machines) == 0 {
		return nil
	}
	s, old := &c.New.Spec, &c.Old.Spec
	var errs field.ErrorList
	if s.TalosVersion != old.TalosVersion {
		// Skip the machines whose node group sets its own Talos version.
		machines := slices.DeleteFunc(slices.Clone(c.Machines), func(m *Machine) bool {
			return slices.ContainsFunc(c.Groups, func(g *NodeGroup) bool {
				_, name := SplitName(g.Name)
				return name == m.Labels[cloudv1.LabelNodeGroup] && g.Spec.TalosVersion != ""
			})
		})
		errs = append(errs, validateUpgrade(rules.Talos.CheckTalosUpgrade, machines, talosOf,
			old.TalosVersion, s.TalosVersion, at.Child("talosVersion"))...)
	}
	if s.KubernetesVersion != old.KubernetesVersion {
		errs = append(errs, validateUpgrade(rules.Talos.CheckKubernetesUpgrade, c.Machines, kubernetesOf,
			old.KubernetesVersion, s.KubernetesVersion, at.Child("kubernetesVersion"))...)
	}
	return errs
}

func talosOf(m *Machine) string      { return m.Status.TalosVersion }
func kubernetesOf(m *Machine) string { return m.Status.KubernetesVersion }

// validateUpgrade checks the upgrade from each machine's running version. If that is unknown or the
// machine is being updated, it also checks the upgrade from the previous spec's version.
func validateUpgrade(
	check func(from, to string) error, machines []*Machine, version func(*Machine) string,
	previous, to string, at *field.Path,
) field.ErrorList {
	for _, m := range machines {
		running := version(m)
		if running != "" && !m.Status.Maintenance {
			if err := check(running, to); err != nil {
				return field.ErrorList{field.Invalid(at, to, fmt.Sprintf("machine %s runs %s: %v", DisplayName(m), running, err))}
			}
		}
		if running == "" || m.Status.Stage == cloudv1.StageUpdating {
			if err := check(previous, to); err != nil {
				return field.ErrorList{field.Invalid(at, to, err.Error())}
			}
		}
	}
	return nil
}

// validateKubernetesImages rejects a new Kubernetes version that a patch keeps a machine from running.
func (c TenantChange) validateKubernetesImages(rules Rules) field.ErrorList {
	to := c.New.Spec.KubernetesVersion
	if c.Old == nil || c.Old.Spec.KubernetesVersion == to {
		return nil
	}
	sources := configSources{c.New, c.Groups, c.Patches}
	tags := sources.kubernetesTags(rules, c.Machines)
	for _, subject := range slices.Sorted(maps.Keys(tags)) {
		pinned := pinnedImages(tags[subject], c.Old.Spec.KubernetesVersion, to)
		if len(pinned) > 0 {
			return field.ErrorList{field.Invalid(field.NewPath("spec", "kubernetesVersion"), to, fmt.Sprintf(
				"%s pins %s of %s, which would not get this version; while the tenant is paused, "+
					"remove each pinned image from its patch or give it the tag v%s, then set the version and resume the tenant",
				sources.pinningPatches(pinned[0], tags[subject][pinned[0]]), strings.Join(pinned, ", "), subject, to))}
		}
	}
	return nil
}

// pinnedImages returns the sorted fields whose tags do not follow a change of version. It ignores
// suffixes, as in 1.35.0-fat. Only a later tag prevents a revert, so that reverting never requires an upgrade.
func pinnedImages(tags map[string]string, from, to string) (fields []string) {
	wanted, err := utilversion.ParseGeneric(to)
	if err != nil {
		return nil // validateVersions reports it.
	}
	previous, err := utilversion.ParseGeneric(from)
	reverts := err == nil && wanted.LessThan(previous)
	for name, tag := range tags {
		tagged, err := utilversion.ParseGeneric(tag)
		later := err == nil && wanted.LessThan(tagged)
		earlierOrUnknown := err != nil || tagged.LessThan(wanted)
		if later || (earlierOrUnknown && !reverts) {
			fields = append(fields, name)
		}
	}
	slices.Sort(fields)
	return fields
}

// kubernetesTags returns [ConfigSettings.KubernetesTags] for each node group with patches and each machine
// with patches of its own, keyed by a description of the group or machine.
func (s configSources) kubernetesTags(rules Rules, machines []*Machine) map[string]map[string]string {
	tags := map[string]map[string]string{}
	for _, g := range s.groups {
		check := s.check(g)
		if !g.Deleting() && len(check.Patches) > 0 {
			_, name := SplitName(g.Name)
			tags["node group "+name] = rules.Talos.Settings(check).KubernetesTags
		}
	}
	for _, m := range s.patchedMachines(machines) {
		tags["machine "+DisplayName(m)] = rules.Talos.Settings(s.machineCheck(m)).KubernetesTags
	}
	return tags
}

// checkVersionSkew returns an error if a change pins an image that does not work with the tenant's
// Kubernetes version. A paused tenant is checked when it resumes, so that both can change together.
func checkVersionSkew(rules Rules, before, after configSources, machines []*Machine) error {
	if after.tenant.Spec.Paused {
		return nil
	}
	skewed := after.skewedImages(rules, machines)
	if len(skewed) > 0 && !before.tenant.Spec.Paused {
		for _, known := range before.skewedImages(rules, machines) {
			skewed = slices.DeleteFunc(skewed, func(image componentImage) bool { return image.field == known.field && image.tag == known.tag })
		}
	}
	if len(skewed) == 0 {
		return nil
	}
	image := skewed[0]
	return fmt.Errorf("%s pins %s of %s to v%s, which is outside the supported version skew for kubernetesVersion %s; "+
		"correct the tag or the version; to upgrade, change both while the tenant is paused",
		after.pinningPatches(image.field, image.tag), image.field, image.subject, image.tag, after.tenant.Spec.KubernetesVersion)
}

// pinningPatches names, for a message, the patches whose text has the tag and the parts of an image's field.
func (s configSources) pinningPatches(imageField, tag string) string {
	words := append(strings.Split(imageField, "."), tag)
	var found []string
	search := func(owner string, patches ...cloudv1.InlinePatch) {
		for _, p := range patches {
			if !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(p.Patch, word) }) {
				found = append(found, fmt.Sprintf("patch %q%s", p.Name, owner))
			}
		}
	}
	search(" in the tenant's spec", s.tenant.Spec.ConfigPatches...)
	for _, p := range s.patches {
		_, name := SplitName(p.Name)
		search("", cloudv1.InlinePatch{Name: name, Patch: p.Spec.Patch})
	}
	for _, g := range s.groups {
		_, name := SplitName(g.Name)
		search(" in node group "+name, g.Spec.ConfigPatches...)
		for i, e := range g.Spec.Machines {
			search(fmt.Sprintf(" in spec.machines[%d] of node group %s", i, name), e.ConfigPatches...)
		}
	}
	const limit = 5
	return cmp.Or(strings.Join(found[:min(len(found), limit)], " or "), "a patch")
}

type componentImage struct {
	subject, field, tag string
	controlPlane        bool
}

func (s configSources) skewedImages(rules Rules, machines []*Machine) (skewed []componentImage) {
	tags := s.kubernetesTags(rules, machines)
	for _, subject := range slices.Sorted(maps.Keys(tags)) {
		_, controlPlane := tags[subject]["cluster.apiServer.image"]
		for _, name := range slices.Sorted(maps.Keys(tags[subject])) {
			image := componentImage{subject, name, tags[subject][name], controlPlane}
			if !image.worksWith(s.tenant.Spec.KubernetesVersion) {
				skewed = append(skewed, image)
			}
		}
	}
	return skewed
}

// worksWith applies https://kubernetes.io/releases/version-skew-policy/ to a cluster of the given version.
// It accepts a tag that is not a Kubernetes version.
func (i componentImage) worksWith(version string) bool {
	cluster, errCluster := utilversion.ParseGeneric(version)
	tagged, errTag := utilversion.ParseGeneric(i.tag)
	if errCluster != nil || errTag != nil || tagged.Major() != cluster.Major() {
		return true
	}
	var maxMinorsBehind uint
	switch i.field {
	case "machine.kubelet.image":
		if !i.controlPlane { // Rollouts tell the version of a control-plane machine by its kubelet.
			maxMinorsBehind = 3
		}
	case "cluster.proxy.image":
		maxMinorsBehind = 3
	case "cluster.controllerManager.image", "cluster.scheduler.image":
		maxMinorsBehind = 1
	}
	return tagged.Minor() <= cluster.Minor() && tagged.Minor()+maxMinorsBehind >= cluster.Minor()
}

func validateMaxUnavailable(g *NodeGroup, at *field.Path) field.ErrorList {
	switch n := g.Spec.MaxUnavailable; {
	case n < 0:
		return field.ErrorList{field.Invalid(at, n, "must not be negative")}
	case n > 1 && GroupRole(g) == cloudv1.RoleControlPlane:
		return field.ErrorList{field.Forbidden(at, "must be at most 1 for a control plane")}
	}
	return nil
}
