package cloud

import (
	"cmp"
	"fmt"

	"github.com/siderolabs/talos/pkg/machinery/cel"
	"github.com/siderolabs/talos/pkg/machinery/cel/celenv"
	"k8s.io/apimachinery/pkg/util/validation/field"
	"k8s.io/apimachinery/pkg/util/version"

	"freehold.dev/freehold/internal/kernel/resource"
)

const maxDiskSelector = 500

// validateLocalVolume checks that every machine can have the user volume of the local-path plugin.
func (c TenantChange) validateLocalVolume(at *field.Path) field.ErrorList {
	csi := c.New.Spec.Plugins.CSI
	enabled := csi.Type == CSILocalPath
	installed := c.Old != nil && len(c.Machines) > 0
	wasEnabled := installed && c.Old.Spec.Plugins.CSI.Type == CSILocalPath
	selector := at.Child("diskSelector")
	switch {
	case wasEnabled && !enabled && !c.Old.Status.Addon(CSILocalPath).Unused:
		return field.ErrorList{field.Forbidden(at.Child("type"),
			"cannot be changed from local-path, which would unmount its volumes, unless the tenant has no machines, or the plugin is unhealthy and has no volumes")}
	case !enabled && csi.DiskSelector != "":
		return field.ErrorList{field.Forbidden(selector, "is only allowed with type local-path")}
	case !enabled:
		return nil
	case installed && !wasEnabled && csi.DiskSelector == "":
		return field.ErrorList{field.Required(selector, `installed machines have no free space on their system disks; select another disk, as in "!system_disk"`)}
	case len(csi.DiskSelector) > maxDiskSelector:
		return field.ErrorList{field.TooLong(selector, "", maxDiskSelector)}
	}
	if _, err := cel.ParseBooleanExpression(cmp.Or(csi.DiskSelector, "system_disk"), celenv.DiskLocator()); err != nil {
		return field.ErrorList{field.Invalid(selector, csi.DiskSelector, "must be a Talos disk selector: "+resource.Truncate(err.Error()))}
	}
	versions := []string{c.New.Spec.TalosVersion}
	for _, g := range c.Groups {
		versions = append(versions, g.Spec.TalosVersion)
	}
	for _, text := range versions {
		if v, err := version.ParseSemantic(text); err == nil && v.Minor() < 10 {
			return field.ErrorList{field.Invalid(at.Child("type"), csi.Type, "requires Talos 1.10 or later, not "+text)}
		}
	}
	return nil
}

// validateDiskSize refuses new VMs whose disks have no room for the user volume of the local-path plugin.
func (c NodeGroupChange) validateDiskSize(rules Rules, at *field.Path) field.ErrorList {
	s := &c.New.Spec
	unchanged := c.Old != nil && resource.EqualJSON(s.ProviderConfig, c.Old.Spec.ProviderConfig)
	if unchanged || s.ProviderClass != ClassAtlas || c.Tenant.Spec.Plugins.CSI.Type != CSILocalPath {
		return nil
	}
	sources := configSources{tenant: c.Tenant, patches: c.Patches}
	neededMiB := int64(rules.Talos.Settings(sources.check(c.New)).MinSystemDiskBytes >> 20)
	sizeMiB := rules.Providers.VMDiskMiB(s.ProviderConfig)
	if sizeMiB >= neededMiB {
		return nil
	}
	return field.ErrorList{field.Invalid(at, sizeMiB,
		fmt.Sprintf("must be at least %d for the local-path plugin; without spec.plugins.csi.type, VMs use the volumes of their hosts", neededMiB))}
}
