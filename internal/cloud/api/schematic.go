package api

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/publishers"
	"freehold.dev/freehold/internal/kernel/resource"
)

const factoryTimeout = 8 * time.Second

// admitCustomization makes sure that the Image Factory can build what a change asks for. Changes that
// need no new build do not depend on the factory.
func (v validator) admitCustomization(c *tenantChange, change cloud.TenantChange) field.ErrorList {
	if !cloud.Customized(c.New) {
		return nil
	}
	at := field.NewPath("spec", "extensions")
	if len(c.New.Spec.Extensions) == 0 && len(c.New.Spec.KernelArgs) > 0 {
		at = field.NewPath("spec", "kernelArgs")
	}
	futureGroup := &cloud.NodeGroup{}
	for _, g := range append([]*cloud.NodeGroup{futureGroup}, change.Groups...) {
		if c.Old != nil && cloud.BuildOf(c.Old, g) == cloud.BuildOf(c.New, g) {
			continue
		}
		err := v.prepareBuild(c.Tx, c.DryRun, c.New, g, change.Machines)
		if unknown, ok := errors.AsType[*publishers.UnknownExtensionError](err); ok {
			return field.ErrorList{field.Invalid(at.Index(slices.Index(c.New.Spec.Extensions, unknown.Name)), unknown.Name, err.Error())}
		}
		if err != nil {
			return field.ErrorList{field.Invalid(at, field.OmitValueType{}, err.Error())}
		}
	}
	if c.Old == nil || cloud.TenantSchematic(c.Old) == cloud.TenantSchematic(c.New) {
		return nil
	}
	c.Warnings = append(c.Warnings, resource.Compute(c.Tx, "customization:"+c.Name, func() []string { return customizationWarnings(change) })...)
	if resource.Compute(c.Tx, "ignored:"+c.Name, func() bool { return reachesNoMachine(change) }) {
		return field.ErrorList{field.Forbidden(at, "would change no machine, because each node group has its own spec.schematic "+
			"or a patch of machine.install.image; remove those first")}
	}
	return nil
}

// reachesNoMachine reports whether c is a running tenant's first customization, and all node groups ignore it.
func reachesNoMachine(c cloud.TenantChange) bool {
	if cloud.Customized(c.Old) || len(c.Machines) == 0 {
		return false
	}
	return !slices.ContainsFunc(c.Groups, func(g *cloud.NodeGroup) bool { return followsCustomization(c.New, c.Patches, g) })
}

// validateNewImages is like checkNewImages, for use inside a transaction. at is the field to blame.
func (v validator) validateNewImages(tx *resource.Tx, before, after tenantSnapshot, at *field.Path) field.ErrorList {
	if before.tenant == nil || !cloud.Customized(after.tenant) || after.tenant.Deleting() {
		return nil
	}
	key := "images:" + before.generations()
	if err := resource.Compute(tx, key, func() error { return v.checkNewImages(before, after) }); err != nil {
		return field.ErrorList{field.Forbidden(at, err.Error())}
	}
	return nil
}

// checkNewImages returns an error if a change would break running machines by giving them the tenant's
// extensions and kernel arguments. Any write can do that, by removing what took precedence over them.
func (v validator) checkNewImages(before, after tenantSnapshot) error {
	for _, g := range after.groups {
		old := before.group(cluster.GroupName(g))
		if old == nil || g.Deleting() || !followsCustomization(after.tenant, after.patches, g) {
			continue
		}
		followed := followsCustomization(before.tenant, before.patches, old)
		if !followed {
			if err := v.checkExtensionsKept(after.tenant, g, before.machines); err != nil {
				return err
			}
		}
		// A machine reboots before it gets the patches of the same change.
		change := cloud.TenantChange{Old: before.tenant, New: after.tenant, Groups: before.groups, Patches: before.patches, Machines: before.machines}
		if err := change.CheckLinkNames(old, followed); err != nil {
			return err
		}
	}
	return nil
}

func followsCustomization(t *cloud.Tenant, patches []*cloud.ConfigPatch, g *cloud.NodeGroup) bool {
	policy, err := talos.InstallPolicyOf(t, patches, g)
	return err != nil || policy.Customized
}

// checkExtensionsKept is for a group that begins to follow spec.extensions. It returns an error if that
// list lacks an extension in use, whose loss would not show in the change, nor be undone by reverting it.
func (v validator) checkExtensionsKept(t *cloud.Tenant, g *cloud.NodeGroup, machines []*cloud.Machine) error {
	ctx, cancel := context.WithTimeout(context.Background(), factoryTimeout)
	defer cancel()
	lost := slices.DeleteFunc(unlistedExtensions(t, membersOf(g, machines)), func(name string) bool {
		// Some extensions report a name that the factory does not know, so it cannot be listed.
		err := v.rules.Mirror.CheckExtensions(ctx, cloud.BuildOf(t, g).Version, publishers.Schematic{Extensions: []string{name}})
		_, unknown := errors.AsType[*publishers.UnknownExtensionError](err)
		return unknown
	})
	if len(lost) == 0 {
		return nil
	}
	return fmt.Errorf("node group %q would lose extensions that it runs: %s; list them in the tenant's spec.extensions, "+
		"from which a later change can remove them", cluster.GroupName(g), strings.Join(lost, ", "))
}

// unlistedExtensions returns the sorted extensions that installed machines run and t does not list.
func unlistedExtensions(t *cloud.Tenant, machines []*cloud.Machine) (names []string) {
	for _, m := range machines {
		if !m.Status.Maintenance {
			names = append(names, m.Status.Schematic.Extensions...)
		}
	}
	slices.Sort(names)
	return slices.DeleteFunc(slices.Compact(names), func(running string) bool {
		return slices.ContainsFunc(t.Spec.Extensions, func(name string) bool { return path.Base(name) == running })
	})
}

// admitGroupBuild is like admitCustomization, for a node group that changes its version or drops its schematic.
func (v validator) admitGroupBuild(c *nodeGroupChange, t tenantSnapshot) field.ErrorList {
	before := cloud.BuildOf(t.tenant, cmp.Or(c.Old, &cloud.NodeGroup{}))
	after := cloud.BuildOf(t.tenant, c.New)
	if !cloud.Customized(t.tenant) || before == after {
		return nil
	}
	at := field.NewPath("spec", "talosVersion")
	if before.Schematic != after.Schematic {
		at = field.NewPath("spec", "schematic")
	}
	if err := v.prepareBuild(c.Tx, c.DryRun, t.tenant, c.New, t.machines); err != nil {
		return field.ErrorList{field.Invalid(at, field.OmitValueType{}, err.Error())}
	}
	return nil
}

// prepareBuild checks the customization of t for the machines of g, and registers it unless dryRun is set.
func (v validator) prepareBuild(tx *resource.Tx, dryRun bool, t *cloud.Tenant, g *cloud.NodeGroup, machines []*cloud.Machine) error {
	if g.Spec.Schematic != "" {
		return nil
	}
	for _, m := range membersOf(g, machines) {
		if problem := cloud.OverlayProblem(m); problem != "" {
			return fmt.Errorf("%s: %s", cluster.Describe(m), problem)
		}
	}
	schematic := cloud.CustomizationOf(t)
	if schematic.IsZero() {
		return nil
	}
	build := cloud.BuildOf(t, g)
	return resource.Compute(tx, "build:"+build.ImageName(), func() error {
		ctx, cancel := context.WithTimeout(context.Background(), factoryTimeout)
		defer cancel()
		if err := v.rules.Mirror.CheckExtensions(ctx, build.Version, schematic); err != nil || dryRun {
			return err
		}
		return v.rules.Mirror.Register(ctx, schematic)
	})
}

func membersOf(g *cloud.NodeGroup, machines []*cloud.Machine) []*cloud.Machine {
	return cluster.Filter(machines, func(m *cloud.Machine) bool { return cluster.GroupOf(m) == cluster.GroupName(g) })
}

// customizationWarnings says where new extensions and kernel arguments do less, or more, than it seems.
func customizationWarnings(c cloud.TenantChange) (warnings []string) {
	var machines []*cloud.Machine
	for _, g := range c.Groups {
		if !followsCustomization(c.New, c.Patches, g) {
			warnings = append(warnings, fmt.Sprintf("node group %q ignores spec.extensions and spec.kernelArgs, "+
				"because its own spec.schematic or a patch of machine.install.image takes precedence", cluster.GroupName(g)))
			continue
		}
		machines = append(machines, membersOf(g, c.Machines)...)
	}
	if dropped := unlistedExtensions(c.New, machines); len(dropped) > 0 {
		warnings = append(warnings, "the machines lose the extensions that spec.extensions does not list: "+strings.Join(dropped, ", "))
	}
	return warnings
}
