package cloud

import (
	"fmt"
	"regexp"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
)

var (
	devicePath  = regexp.MustCompile(`^/dev/[!-~]{1,250}$`)
	schematicID = regexp.MustCompile(`^[0-9a-f]{64}$`)
)

// ValidateInstallDisk checks the syntax of a machine's spec.installDisk.
func ValidateInstallDisk(m *Machine) field.ErrorList {
	if disk := m.Spec.InstallDisk; disk != "" && !devicePath.MatchString(disk) {
		return field.ErrorList{field.Invalid(field.NewPath("spec", "installDisk"), resource.Truncate(disk), "must be a device path such as /dev/nvme0n1")}
	}
	return nil
}

func validateSchematic(id string, at *field.Path) field.ErrorList {
	if id != "" && !schematicID.MatchString(id) {
		return field.ErrorList{field.Invalid(at, resource.Truncate(id), "must be an Image Factory schematic ID: 64 lowercase hexadecimal digits")}
	}
	return nil
}

func validateDiskEncryption(value string, at *field.Path) field.ErrorList {
	if value != "" && value != cloudv1.DiskEncryptionLUKS2 && value != cloudv1.DiskEncryptionNone {
		return field.ErrorList{field.NotSupported(at, resource.Truncate(value), []string{cloudv1.DiskEncryptionLUKS2, cloudv1.DiskEncryptionNone})}
	}
	return nil
}

// validateInstaller rejects a new Talos version that the installer image of g would not install.
func validateInstaller(rules Rules, t *Tenant, patches []*ConfigPatch, g *NodeGroup) field.ErrorList {
	check := groupConfigCheck(t, g)
	check.Patches = Layers(&t.Spec, patches, check.Role, g.Spec.ConfigPatches)
	check.Upgrade = true
	if err := rules.Talos.CheckConfig(check); err != nil {
		_, name := SplitName(g.Name)
		return field.ErrorList{field.Invalid(field.NewPath("spec", "talosVersion"), check.TalosVersion, fmt.Sprintf("node group %q: %s", name, truncateError(err)))}
	}
	return nil
}

// validateInstallers applies validateInstaller to the groups whose machines get a new version.
func (c TenantChange) validateInstallers(rules Rules) field.ErrorList {
	if c.Old == nil || c.Old.Spec.TalosVersion == c.New.Spec.TalosVersion {
		return nil
	}
	populated := map[string]bool{}
	for _, m := range c.Machines {
		populated[SubName(c.New.Name, m.Labels[cloudv1.LabelNodeGroup])] = true
	}
	for _, g := range c.Groups {
		if g.Spec.TalosVersion == "" && populated[g.Name] {
			if errs := validateInstaller(rules, c.New, c.Patches, g); errs != nil {
				return errs
			}
		}
	}
	return nil
}
