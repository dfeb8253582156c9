package cloud

import (
	"fmt"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
)

// ConfigPatchChange holds the inputs for validating a config patch or its deletion.
type ConfigPatchChange struct {
	// New is nil on delete, and Old is nil on create.
	New, Old *ConfigPatch
	Tenant   *Tenant
	// Others are the tenant's other config patches, Groups its node groups.
	Others []*ConfigPatch
	Groups []*NodeGroup
}

// Validate returns all errors in the spec. An unchanged spec is always valid.
func (c ConfigPatchChange) Validate(rules Rules) (errs field.ErrorList) {
	if c.Old != nil && c.New.Spec == c.Old.Spec {
		return nil
	}
	at := field.NewPath("spec")
	s := &c.New.Spec
	switch s.TargetRole {
	case "", cloudv1.RoleControlPlane, cloudv1.RoleWorker:
	default:
		errs = append(errs, field.NotSupported(at.Child("targetRole"), cloudv1.Role(resource.Truncate(string(s.TargetRole))), []cloudv1.Role{cloudv1.RoleControlPlane, cloudv1.RoleWorker}))
	}
	errs = append(errs, validatePatch(s.Patch, rules, at.Child("patch"))...)
	if len(errs) > 0 {
		return errs
	}
	if err := c.checkConfigs(rules); err != nil {
		errs = append(errs, field.Invalid(at.Child("patch"), field.OmitValueType{}, err.Error()))
	}
	return errs
}

// CheckDeletion returns [ErrRefused] if other patches depend on the patch. If the configuration is
// invalid with the patch too, as it can be after an upgrade, deletion is allowed.
func (c ConfigPatchChange) CheckDeletion(rules Rules) error {
	if c.Tenant.Deleting() || c.Old.Deleting() {
		return nil
	}
	unchanged := c
	unchanged.New = c.Old
	if err := c.checkConfigs(rules); err != nil && unchanged.checkConfigs(rules) == nil {
		_, name := SplitName(c.Old.Name)
		return fmt.Errorf("%w: other patches depend on config patch %q; without it: %w", ErrRefused, name, err)
	}
	return nil
}

// checkConfigs validates the resulting configuration of each affected role and node group.
func (c ConfigPatchChange) checkConfigs(rules Rules) error {
	objects := slices.Clone(c.Others)
	if c.New != nil {
		objects = append(objects, c.New)
	}
	for _, role := range []cloudv1.Role{cloudv1.RoleControlPlane, cloudv1.RoleWorker} {
		if !c.affects(role) {
			continue
		}
		if err := checkRoleConfig(rules, c.Tenant.Name, &c.Tenant.Spec, objects, role); err != nil {
			return err
		}
		for _, g := range c.Groups {
			if GroupRole(g) != role {
				continue
			}
			if err := checkGroupConfig(rules, c.Tenant.Name, &c.Tenant.Spec, objects, g); err != nil {
				return err
			}
		}
	}
	return nil
}

func (c ConfigPatchChange) affects(role cloudv1.Role) bool {
	for _, p := range []*ConfigPatch{c.New, c.Old} {
		if p != nil && (p.Spec.TargetRole == "" || p.Spec.TargetRole == role) {
			return true
		}
	}
	return false
}

// checkRoleConfig validates the configuration of a role, without any node group's patches.
func checkRoleConfig(rules Rules, tenant string, spec *cloudv1.TenantSpec, objects []*ConfigPatch, role cloudv1.Role) error {
	check := ConfigCheck{
		Tenant: tenant, Spec: *spec, Role: role, TalosVersion: spec.TalosVersion, Patches: Layers(spec, objects, role, nil),
	}
	if len(check.Patches) == 0 {
		return nil
	}
	if err := rules.Talos.CheckConfig(check); err != nil {
		return fmt.Errorf("invalid %s configuration: %s", role, truncateError(err))
	}
	return nil
}

// checkGroupConfig validates the configuration of a node group that has its own patches or version.
func checkGroupConfig(rules Rules, tenant string, spec *cloudv1.TenantSpec, objects []*ConfigPatch, g *NodeGroup) error {
	if len(g.Spec.ConfigPatches) == 0 && (g.Spec.TalosVersion == "" || g.Spec.TalosVersion == spec.TalosVersion) {
		return nil
	}
	check := groupConfigCheck(tenant, spec, g)
	check.Patches = Layers(spec, objects, GroupRole(g), g.Spec.ConfigPatches)
	if len(check.Patches) == 0 {
		return nil
	}
	if err := rules.Talos.CheckConfig(check); err != nil {
		_, name := SplitName(g.Name)
		return fmt.Errorf("invalid configuration for node group %q: %s", name, truncateError(err))
	}
	return nil
}
