package cloud

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
)

// MaxCount limits the size of a node group.
const MaxCount = 1000

// maxControlPlanes is the largest recommended etcd cluster.
const maxControlPlanes = 7

// NodeGroupFinalizers are added to a node group at creation.
var NodeGroupFinalizers = []string{cloudv1.FinalizerMachines}

// NodeGroupChange holds the inputs for validating a node group.
type NodeGroupChange struct {
	New *NodeGroup
	// Old is nil on create.
	Old    *NodeGroup
	Tenant *Tenant
	// Others are the tenant's other node groups.
	Others []*NodeGroup
	// Patches are the tenant's config patches.
	Patches []*ConfigPatch
	// Machines are the group's machines.
	Machines []*Machine
	// TenantMachines are the machines of all of the tenant's groups.
	TenantMachines []*Machine
	// Taken maps each canonical address in New to the stored name of another node group that lists
	// it or owns the machine that has it, if any.
	Taken map[string]string
	// InUse maps each IP address in New's providerConfig, and each static address that New adds, to a
	// description of its current user, or to "" if it is free.
	InUse map[string]string
}

// Validate returns all errors in the role label and the spec. An unchanged spec is always valid.
func (c NodeGroupChange) Validate(rules Rules) field.ErrorList {
	errs := c.validateRole()
	if c.Old != nil && resource.EqualJSON(c.New.Spec, c.Old.Spec) {
		return errs
	}
	at := field.NewPath("spec")
	s := &c.New.Spec
	errs = append(errs, c.validateCount(at.Child("count"))...)
	if c.Old == nil && GroupRole(c.New) == cloudv1.RoleControlPlane && c.controlPlaneDeleting() {
		errs = append(errs, field.Forbidden(at, "the tenant's previous control plane is being deleted; wait until its node groups are gone"))
	}
	errs = append(errs, c.validateProvider(rules, at)...)
	errs = append(errs, c.validateTalosVersion(rules, at.Child("talosVersion"))...)
	errs = append(errs, validateSchematic(s.Schematic, at.Child("schematic"))...)
	errs = append(errs, c.validateEntries(rules, at.Child("machines"))...)
	errs = append(errs, validateRepair(s, at.Child("repair"))...)
	errs = append(errs, validateMaxUnavailable(c.New, at.Child("maxUnavailable"))...)
	errs = append(errs, validatePatches(s.ConfigPatches, rules, at.Child("configPatches"))...)
	if len(errs) == 0 {
		check := groupConfigCheck(c.Tenant, c.New)
		check.Patches = Layers(&c.Tenant.Spec, c.Patches, check.Role, nil)
		errs = append(errs, validateConfig(rules, check, s.ConfigPatches, at.Child("configPatches"))...)
	}
	if len(errs) == 0 {
		errs = c.validateDiskSize(rules, at.Child("providerConfig", "diskMiB"))
	}
	version := func(g *NodeGroup) string { return cmp.Or(g.Spec.TalosVersion, c.Tenant.Spec.TalosVersion) }
	if len(errs) == 0 && c.Old != nil && len(c.Machines) > 0 && version(c.New) != version(c.Old) {
		errs = validateInstaller(rules, c.Tenant, c.Patches, c.New)
	}
	if len(errs) > 0 {
		return errs
	}
	before := configSources{c.Tenant, c.Others, c.Patches}
	if c.Old != nil {
		before.groups = append(slices.Clone(c.Others), c.Old)
	}
	after := configSources{c.Tenant, append(slices.Clone(c.Others), c.New), c.Patches}
	if errs := after.validateEntryConfigs(rules, c.New, at.Child("machines")); len(errs) > 0 {
		return errs
	}
	if err := after.checkMachineConfigs(rules, c.TenantMachines); err != nil {
		return field.ErrorList{field.Invalid(at.Child("configPatches"), field.OmitValueType{}, err.Error())}
	}
	if g, errs := after.settingsConflict(rules); g == c.New {
		return errs
	}
	if errs := c.validateAssignments(at.Child("machines")); len(errs) > 0 {
		return errs
	}
	if errs := c.validateUnlisting(at.Child("providerConfig", "addresses")); len(errs) > 0 {
		return errs
	}
	if err := checkSettings(rules, before, after, c.TenantMachines); err != nil {
		if c.Old != nil && slices.Equal(s.ConfigPatches, c.Old.Spec.ConfigPatches) && !resource.EqualJSON(s.Machines, c.Old.Spec.Machines) {
			return field.ErrorList{field.Forbidden(at.Child("machines"), err.Error())}
		}
		return field.ErrorList{field.Forbidden(at.Child("configPatches"), err.Error())}
	}
	return nil
}

// controlPlaneDeleting reports whether the tenant has control-plane machines, all of them in node groups
// that are being deleted. They may have been wiped, so a new group could not join them.
func (c NodeGroupChange) controlPlaneDeleting() bool {
	bound := slices.ContainsFunc(c.TenantMachines, func(m *Machine) bool { return m.Labels[cloudv1.LabelRole] == string(cloudv1.RoleControlPlane) })
	return bound && !slices.ContainsFunc(c.Others, func(g *NodeGroup) bool { return GroupRole(g) == cloudv1.RoleControlPlane && !g.Deleting() })
}

// Warnings returns warnings about a valid node group.
func (c NodeGroupChange) Warnings(rules Rules) []string {
	changed := c.Old != nil && len(c.Machines) > 0 && !resource.EqualJSON(c.New.Spec.ProviderConfig, c.Old.Spec.ProviderConfig)
	var out []string
	if c.Old == nil || changed {
		out = rules.Providers.Warnings(c.New.Spec.ProviderClass, changed)
	}
	out = append(out, c.entryWarnings()...)
	if GroupRole(c.New) != cloudv1.RoleControlPlane {
		return append(out, c.schedulingWarnings()...)
	}
	total := c.New.Spec.Count
	for _, o := range c.Others {
		if GroupRole(o) == cloudv1.RoleControlPlane && !o.Deleting() {
			total += o.Spec.Count
		}
	}
	if total%2 == 0 {
		out = append(out, fmt.Sprintf("%d control-plane machines tolerate no more failures than %d: use an odd number", total, total-1))
	}
	balanced := ControlPlaneOnVMs(append(slices.Clone(c.Others), c.New))
	if warning := EndpointWarning(c.Tenant, total); warning != "" && !balanced {
		out = append(out, warning)
	}
	if total > maxControlPlanes {
		out = append(out, fmt.Sprintf("%d control-plane machines slow etcd down: use at most %d", total, maxControlPlanes))
	}
	return out
}

// schedulingWarnings says where pods run after a change that adds the first worker or removes the last.
func (c NodeGroupChange) schedulingWarnings() []string {
	hasWorkers := func(g *NodeGroup) bool {
		return g != nil && GroupRole(g) == cloudv1.RoleWorker && g.Spec.Count > 0 && !g.Deleting()
	}
	if hasWorkers(c.Old) == hasWorkers(c.New) || slices.ContainsFunc(c.Others, hasWorkers) || !slices.ContainsFunc(c.TenantMachines, configured) {
		return nil
	}
	const override = ", unless a patch sets cluster.allowSchedulingOnControlPlanes to false"
	switch {
	case !hasWorkers(c.New):
		return []string{"no worker remains, so the control plane runs pods from now on" + override}
	case c.Tenant.Status.Scheduling == cloudv1.SchedulingAll:
		return []string{"the control plane goes on running pods" + override}
	}
	return nil
}

// GroupRole returns the role of a node group's machines.
func GroupRole(g *NodeGroup) cloudv1.Role { return cloudv1.Role(g.Labels[cloudv1.LabelRole]) }

// DefaultGroupName returns "<tenant>-control-plane" or "<tenant>-worker", with a suffix "-2", "-3"
// and so on if that name is taken.
func DefaultGroupName(tenant string, role cloudv1.Role, taken func(name string) bool) string {
	suffix := "-worker"
	if role == cloudv1.RoleControlPlane {
		suffix = "-control-plane"
	}
	for n := 1; ; n++ {
		end := suffix
		if n > 1 {
			end += "-" + strconv.Itoa(n)
		}
		base := tenant
		const maxNameLength = 63 // of a DNS label
		if limit := maxNameLength - len(end); len(base) > limit {
			base = strings.TrimRight(base[:limit], "-")
		}
		if !taken(base + end) {
			return base + end
		}
	}
}

// CanonicalConfig returns a providerConfig as compact JSON with sorted keys, so that reformatting
// it is not a change. It returns nil for empty input or null, and an error for anything else that
// is not an object.
func CanonicalConfig(config json.RawMessage) (json.RawMessage, error) {
	config = bytes.TrimSpace(config)
	if len(config) == 0 || bytes.Equal(config, []byte("null")) {
		return nil, nil
	}
	notObject := errors.New("must be a JSON object")
	if config[0] != '{' || !json.Valid(config) {
		return config, notObject
	}
	d := json.NewDecoder(bytes.NewReader(config))
	d.UseNumber() // preserve numbers exactly
	var object map[string]any
	if err := d.Decode(&object); err != nil {
		return config, notObject
	}
	return json.Marshal(object)
}

// ConfigAddresses returns the "address" and "addresses" of a providerConfig with their field paths.
// It skips invalid addresses, which the provider module reports.
func ConfigAddresses(config json.RawMessage, at *field.Path) ([]cloudv1.MachineAddress, []*field.Path) {
	var named struct {
		Address   any `json:"address"`
		Addresses any `json:"addresses"`
	}
	if json.Unmarshal(config, &named) != nil {
		return nil, nil
	}
	var addrs []cloudv1.MachineAddress
	var paths []*field.Path
	add := func(v any, p *field.Path) {
		s, _ := v.(string)
		if a, err := cloudv1.ParseMachineAddress(s); err == nil {
			addrs = append(addrs, a)
			paths = append(paths, p)
		}
	}
	add(named.Address, at.Child("address"))
	list, _ := named.Addresses.([]any)
	for i, v := range list {
		add(v, at.Child("addresses").Index(i))
	}
	return addrs, paths
}

func (c NodeGroupChange) validateRole() field.ErrorList {
	path := field.NewPath("metadata", "labels").Key(cloudv1.LabelRole)
	switch role := GroupRole(c.New); {
	case role == "":
		return field.ErrorList{field.Required(path, "must be controlplane or worker")}
	case role != cloudv1.RoleControlPlane && role != cloudv1.RoleWorker:
		return field.ErrorList{field.NotSupported(path, resource.Truncate(string(role)), []cloudv1.Role{cloudv1.RoleControlPlane, cloudv1.RoleWorker})}
	case c.Old != nil && GroupRole(c.Old) != role:
		return field.ErrorList{field.Forbidden(path, fmt.Sprintf("cannot be changed from %s; create another node group", GroupRole(c.Old)))}
	}
	return nil
}

func (c NodeGroupChange) validateCount(at *field.Path) field.ErrorList {
	n := c.New.Spec.Count
	switch {
	case n < 0:
		return field.ErrorList{field.Invalid(at, n, "must not be negative")}
	case n > MaxCount:
		return field.ErrorList{field.Invalid(at, n, fmt.Sprintf("must be at most %d; use several node groups", MaxCount))}
	case n == 0 && GroupRole(c.New) == cloudv1.RoleControlPlane:
		return field.ErrorList{field.Invalid(at, n, "must be at least 1 for a control plane; delete the node group instead")}
	}
	return nil
}

func (c NodeGroupChange) validateProvider(rules Rules, at *field.Path) field.ErrorList {
	s := &c.New.Spec
	var errs field.ErrorList
	class := at.Child("providerClass")
	config := at.Child("providerConfig")
	if c.Old != nil && s.ProviderClass != c.Old.Spec.ProviderClass {
		errs = append(errs, field.Forbidden(class, fmt.Sprintf("cannot be changed from %s; create another node group", c.Old.Spec.ProviderClass)))
	}
	known := slices.Contains(rules.Providers.Classes(), s.ProviderClass)
	canonical, err := CanonicalConfig(s.ProviderConfig)
	switch {
	case s.ProviderClass == "":
		errs = append(errs, field.Required(class, "must be one of "+strings.Join(rules.Providers.Classes(), ", ")))
	case !known:
		errs = append(errs, field.NotSupported(class, resource.Truncate(s.ProviderClass), rules.Providers.Classes()))
	case err == nil:
		errs = append(errs, rules.Providers.CheckConfig(s.ProviderClass, canonical, s.Count, config)...)
	}
	lacksEndpoint := known && GroupRole(c.New) == cloudv1.RoleControlPlane && c.Tenant.Spec.ControlPlaneEndpoint == ""
	if lacksEndpoint && rules.Providers.NeedsEndpoint(s.ProviderClass) {
		errs = append(errs, field.Invalid(class, s.ProviderClass, "a control plane on this provider requires the tenant's spec.controlPlaneEndpoint; set it first"))
	}
	if err != nil {
		return append(errs, field.Invalid(config, field.OmitValueType{}, err.Error()))
	}
	return append(errs, c.validateAddresses(canonical, config)...)
}

func (c NodeGroupChange) validateAddresses(config json.RawMessage, at *field.Path) field.ErrorList {
	var errs field.ErrorList
	addrs, paths := ConfigAddresses(config, at)
	pods, services, _ := parseNetworks(&c.Tenant.Spec, field.NewPath("spec"))
	seen := map[cloudv1.MachineAddress]bool{}
	for i, a := range addrs {
		if seen[a] {
			errs = append(errs, field.Duplicate(paths[i], a.String()))
			continue
		}
		seen[a] = true
		if owner := c.Taken[a.String()]; owner != "" {
			tenant, group := SplitName(owner)
			errs = append(errs, field.Invalid(paths[i], a.String(), fmt.Sprintf("belongs to node group %q of tenant %q", group, tenant)))
		} else if user := c.InUse[a.Host]; user != "" {
			errs = append(errs, field.Invalid(paths[i], a.String(), "is in use by "+user))
		}
		errs = append(errs, validateOutside(a.Host, pods, services, paths[i])...)
	}
	return errs
}

func (c NodeGroupChange) validateTalosVersion(rules Rules, at *field.Path) field.ErrorList {
	v := c.New.Spec.TalosVersion
	if v != "" {
		if errs := validateVersion(v, at); len(errs) > 0 {
			return errs
		}
		if err := rules.Talos.CheckVersions(v, c.Tenant.Spec.KubernetesVersion); err != nil {
			return field.ErrorList{field.Invalid(at, v, fmt.Sprintf("is incompatible with the tenant's Kubernetes version: %v", err))}
		}
	}
	if c.Old == nil || v == c.Old.Spec.TalosVersion {
		return nil
	}
	before := cmp.Or(c.Old.Spec.TalosVersion, c.Tenant.Spec.TalosVersion)
	after := cmp.Or(v, c.Tenant.Spec.TalosVersion)
	return validateUpgrade(rules.Talos.CheckTalosUpgrade, c.Machines, talosOf, before, after, at)
}

// groupConfigCheck describes a group's machine configuration without any patches.
func groupConfigCheck(t *Tenant, g *NodeGroup) ConfigCheck {
	return ConfigCheck{
		Tenant: t.Name, Spec: t.Spec, Role: GroupRole(g),
		TalosVersion: cmp.Or(g.Spec.TalosVersion, t.Spec.TalosVersion), Contract: OlderContract(t, g),
	}
}
