package api

import (
	"cmp"
	"context"
	"encoding/json"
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
	if c.Old == nil || cloud.TenantSchematic(c.Old) != cloud.TenantSchematic(c.New) {
		c.Warnings = append(c.Warnings, resource.Compute(c.Tx, "customization:"+c.Name, func() []string { return customizationWarnings(change) })...)
	}
	return nil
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

// validateVMImage rejects a Talos image from the catalog that the group's new VMs could not join from.
// Unlike a registered machine, such a VM would never answer, so nothing could report the cause.
func validateVMImage(c *nodeGroupChange, t tenantSnapshot) field.ErrorList {
	image := vmImage(c.New)
	build, ok := publishers.ParseTalosImage(image)
	startsVMs := c.Old == nil || vmImage(c.Old) != image || c.New.Spec.Count > c.Old.Spec.Count
	if !ok || !startsVMs {
		return nil
	}
	return resource.Compute(c.Tx, "image:"+c.New.Name, func() field.ErrorList {
		policy, err := talos.InstallPolicyOf(t.tenant, t.patches, c.New)
		if err == nil {
			err = policy.CheckDiskImage(build.Version)
		}
		if err == nil {
			return nil
		}
		return field.ErrorList{field.Invalid(field.NewPath("spec", "providerConfig", "image"), image, err.Error()+"; omit the image to get the matching one")}
	})
}

func vmImage(g *cloud.NodeGroup) string {
	var config struct{ Image string }
	if g.Spec.ProviderClass == cloud.ClassAtlas {
		_ = json.Unmarshal(g.Spec.ProviderConfig, &config) // It is either valid or absent.
	}
	return config.Image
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
	var dropped []string
	for _, g := range c.Groups {
		if policy, err := talos.InstallPolicyOf(c.New, c.Patches, g); err == nil && !policy.Customized {
			warnings = append(warnings, fmt.Sprintf("node group %q ignores spec.extensions and spec.kernelArgs, "+
				"because its own spec.schematic or a patch of machine.install.image takes precedence", cluster.GroupName(g)))
			continue
		}
		for _, m := range membersOf(g, c.Machines) {
			dropped = append(dropped, m.Status.Schematic.Extensions...)
		}
	}
	dropped = slices.DeleteFunc(dropped, func(running string) bool {
		return slices.ContainsFunc(c.New.Spec.Extensions, func(name string) bool { return path.Base(name) == running })
	})
	if len(dropped) > 0 {
		slices.Sort(dropped)
		warnings = append(warnings, "the machines lose the extensions that spec.extensions does not list: "+strings.Join(slices.Compact(dropped), ", "))
	}
	contract := cmp.Or(cloud.OlderContract(c.New, &cloud.NodeGroup{}), c.New.Spec.TalosVersion)
	if len(c.New.Spec.KernelArgs) > 0 && !talos.GRUBUsesImageArgs(contract) {
		warnings = append(warnings, "the tenant's configuration predates Talos 1.12, so machines that boot with GRUB ignore spec.kernelArgs; "+
			"for those, also patch machine.install.extraKernelArgs")
	}
	return warnings
}
