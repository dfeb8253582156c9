package cloud

import (
	"cmp"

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
	case wasEnabled && !enabled:
		return field.ErrorList{field.Forbidden(at.Child("type"), "cannot be changed from local-path while the tenant has machines, which would unmount its volumes")}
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
