package cloud

import (
	"fmt"
	"regexp"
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
	// Machines are the tenant's machines.
	Machines []*Machine
}

// Validate returns all errors in the spec. An unchanged spec is always valid.
func (c ConfigPatchChange) Validate(rules Rules) (errs field.ErrorList) {
	if c.Old != nil && c.New.Spec == c.Old.Spec {
		return nil
	}
	if errs := c.validateFields(rules); len(errs) > 0 {
		return errs
	}
	at := field.NewPath("spec", "patch")
	if err := c.checkConfigs(rules); err != nil {
		errs = append(errs, field.Invalid(at, field.OmitValueType{}, err.Error()))
	} else if err := c.checkSettings(rules); err != nil {
		errs = append(errs, field.Forbidden(at, err.Error()))
	}
	return errs
}

// validateFields checks the target and the syntax of the patch.
func (c ConfigPatchChange) validateFields(rules Rules) (errs field.ErrorList) {
	at := field.NewPath("spec")
	s := &c.New.Spec
	switch s.TargetRole {
	case "", cloudv1.RoleControlPlane, cloudv1.RoleWorker:
	default:
		supported := []cloudv1.Role{cloudv1.RoleControlPlane, cloudv1.RoleWorker}
		errs = append(errs, field.NotSupported(at.Child("targetRole"), cloudv1.Role(resource.Truncate(string(s.TargetRole))), supported))
	}
	switch target := at.Child("targetMachine"); {
	case s.TargetMachine == "":
	case s.TargetRole != "":
		errs = append(errs, field.Forbidden(target, "cannot be combined with targetRole"))
	case !machineTarget.MatchString(s.TargetMachine):
		errs = append(errs, field.Invalid(target, resource.Truncate(s.TargetMachine),
			"must be a machine's name, ID, firmware UUID, MAC address, or hostname in spec.machines; "+
				"to choose a machine by its IP address, use configPatches in the node group's spec.machines"))
	}
	return append(errs, validatePatch(s.Patch, rules, at.Child("patch"))...)
}

// machineTarget matches names, UUIDs and MAC addresses.
var machineTarget = regexp.MustCompile(`^([[:alnum:]][[:alnum:]-]{0,79}|[[:xdigit:]]{2}(:[[:xdigit:]]{2}){5})$`)

// Warnings returns warnings about a valid patch.
func (c ConfigPatchChange) Warnings() []string {
	if len(c.Machines) == 0 || !Unmatched(c.New, c.Machines) {
		return nil
	}
	return []string{fmt.Sprintf("spec.targetMachine %q matches none of the tenant's machines yet", c.New.Spec.TargetMachine)}
}

// ValidateObserved validates the addition of patches that reproduce what the machines already run, so
// it omits the checks of what a running machine can change to. It ignores c.New and c.Old.
func (c ConfigPatchChange) ValidateObserved(rules Rules, added []*ConfigPatch) error {
	if len(added) == 0 {
		return nil
	}
	for _, p := range added {
		c.New = p
		if errs := c.validateFields(rules); len(errs) > 0 {
			_, name := SplitName(p.Name)
			return fmt.Errorf("config patch %q: %w", name, errs.ToAggregate())
		}
	}
	objects := slices.Concat(c.Others, added)
	if err := c.checkRoles(rules, objects, func(cloudv1.Role) bool { return true }); err != nil {
		return fmt.Errorf("config patches: %w", field.Invalid(field.NewPath("spec", "patch"), field.OmitValueType{}, err.Error()))
	}
	return nil
}

func (c ConfigPatchChange) checkSettings(rules Rules) error {
	with := func(p *ConfigPatch) configSources {
		if p == nil {
			return configSources{c.Tenant, c.Groups, c.Others}
		}
		return configSources{c.Tenant, c.Groups, append(slices.Clone(c.Others), p)}
	}
	return checkSettings(rules, with(c.Old), with(c.New), c.Machines)
}

// CheckDeletion returns [ErrRefused] if other patches or machines depend on the patch. If the
// configuration is invalid with the patch too, as it can be after an upgrade, deletion is allowed.
func (c ConfigPatchChange) CheckDeletion(rules Rules) error {
	if c.Tenant.Deleting() || c.Old.Deleting() {
		return nil
	}
	_, name := SplitName(c.Old.Name)
	unchanged := c
	unchanged.New = c.Old
	if err := c.checkConfigs(rules); err != nil && unchanged.checkConfigs(rules) == nil {
		return Refusedf("other patches depend on config patch %q; without it: %w", name, err)
	}
	if err := c.checkSettings(rules); err != nil {
		return Refusedf("config patch %q is needed: %w", name, err)
	}
	return nil
}

// checkConfigs validates the resulting configuration of each affected role and node group.
func (c ConfigPatchChange) checkConfigs(rules Rules) error {
	objects := slices.Clone(c.Others)
	if c.New != nil {
		objects = append(objects, c.New)
	}
	sources := configSources{c.Tenant, c.Groups, objects}
	if c.New != nil && Unmatched(c.New, sources.patchedMachines(c.Machines)) {
		if err := sources.checkFutureTarget(rules, c.New.Spec.TargetMachine); err != nil {
			return err
		}
	}
	return c.checkRoles(rules, objects, c.affects)
}

// checkRoles validates the configurations that the given patches result in for the affected roles, their
// node groups, and all machines.
func (c ConfigPatchChange) checkRoles(rules Rules, objects []*ConfigPatch, affected func(cloudv1.Role) bool) error {
	for _, role := range []cloudv1.Role{cloudv1.RoleControlPlane, cloudv1.RoleWorker} {
		if !affected(role) {
			continue
		}
		if err := checkRoleConfig(rules, c.Tenant, objects, role); err != nil {
			return err
		}
		for _, g := range c.Groups {
			if GroupRole(g) != role {
				continue
			}
			if err := checkGroupConfig(rules, c.Tenant, objects, g); err != nil {
				return err
			}
		}
	}
	return configSources{c.Tenant, c.Groups, objects}.checkMachineConfigs(rules, c.Machines)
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
func checkRoleConfig(rules Rules, t *Tenant, objects []*ConfigPatch, role cloudv1.Role) error {
	check := configSources{tenant: t, patches: objects}.check(roleGroup(role))
	if len(check.Patches) == 0 {
		return nil
	}
	if err := rules.Talos.CheckConfig(check); err != nil {
		return fmt.Errorf("invalid %s configuration: %s", role, truncateError(err))
	}
	return nil
}

// checkGroupConfig validates the configuration of a node group that has its own patches or version.
func checkGroupConfig(rules Rules, t *Tenant, objects []*ConfigPatch, g *NodeGroup) error {
	if len(g.Spec.ConfigPatches) == 0 && g.Spec.TalosVersion == "" && g.Status.ConfigContract == "" {
		return nil
	}
	check := configSources{tenant: t, patches: objects}.check(g)
	if len(check.Patches) == 0 {
		return nil
	}
	if err := rules.Talos.CheckConfig(check); err != nil {
		_, name := SplitName(g.Name)
		return fmt.Errorf("invalid configuration for node group %q: %s", name, truncateError(err))
	}
	return nil
}
