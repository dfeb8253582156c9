package api

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// maxNodeGroups limits the node groups of a tenant, because a change to the tenant validates them all.
const maxNodeGroups = 100

type nodeGroupChange = resource.Change[cloudv1.NodeGroupSpec, cloudv1.NodeGroupStatus]

// NodeGroups defines the NodeGroup kind.
func NodeGroups(rules cloud.Rules, planner Planner) resource.Kind {
	return &resource.Definition[cloudv1.NodeGroupSpec, cloudv1.NodeGroupStatus]{
		Info: &resource.Info{
			Kind: "NodeGroup", Singular: "node-group", Plural: "node-groups", ShortNames: []string{"ng", "nodegroup", "nodegroups"},
			Description: "A node group is a set of machines with the same provider and role. The label rezuscloud.io/role sets the role.",
			Storage:     cloud.NodeGroups.Kind,
			Manifests:   withPatches(1, "configPatches.patch", "machines.configPatches.patch"),
			Parent:      TenantInfo,
			ParentLabel: cloudv1.LabelTenant,
			PathParam:   "ng",
			Finalizers:  cloud.NodeGroupFinalizers,
			RevealRole:  rest.Edit,
			Conditions:  []string{cloudv1.ConditionMachinesUnreachable},
			Columns: []meta.Column{
				resource.LabelColumn("ROLE", cloudv1.LabelRole),
				{Name: "PROVIDER", JSONPath: "{.spec.providerClass}"},
				{Name: "COUNT", JSONPath: "{.spec.count}"},
				{Name: "PHASE", JSONPath: "{.status.phase}"},
				{Name: "MACHINES", JSONPath: "{.status.machines.healthy}/{.status.machines.total}"},
				{Name: "READY", JSONPath: "{.status.ready}", Format: meta.FormatBool, Wide: true},
				{Name: "TALOS", JSONPath: "{.spec.talosVersion}", Wide: true},
			},
		},
		GenerateName: generateNodeGroupName,
		Default:      defaultNodeGroup,
		Validate:     validator{rules}.nodeGroup,
		BeforeDelete: beforeNodeGroupDelete,
		AfterWrite:   previewer{planner}.afterNodeGroupWrite,
		Snapshot:     snapshotTenant,
		Consequences: previewer{planner}.nodeGroup,
		Redact:       redactNodeGroup,
		KeepStatus: func(s *cloudv1.NodeGroupStatus, old cloudv1.NodeGroupStatus) {
			s.ConfigContract = old.ConfigContract
			s.Leaving = old.Leaving
			s.Repairs = old.Repairs
		},
		Derive: func(g *cloudv1.NodeGroup) {
			if g.Metadata.DeletionTimestamp != nil {
				g.Status.Phase = cloudv1.PhaseRemoving
			}
		},
	}
}

func redactNodeGroup(s *cloudv1.NodeGroupSpec) {
	s.ConfigPatches = redactPatches(s.ConfigPatches)
	s.Machines = slices.Clone(s.Machines)
	for i, e := range s.Machines {
		s.Machines[i].ConfigPatches = redactPatches(e.ConfigPatches)
	}
}

// restoreEntries applies restorePatches to each entry and the old one with the same match.
func restoreEntries(entries, old []cloudv1.MachineSettings) []cloudv1.MachineSettings {
	entries = slices.Clone(entries)
	for _, o := range old {
		if i := slices.IndexFunc(entries, func(e cloudv1.MachineSettings) bool { return e.Match == o.Match }); i >= 0 {
			entries[i].ConfigPatches = restorePatches(entries[i].ConfigPatches, o.ConfigPatches)
		}
	}
	return entries
}

func generateNodeGroupName(c *nodeGroupChange) (string, error) {
	t, err := loadTenant(c.Tx, c.Parent)
	if err != nil {
		return "", err
	}
	role := cloudv1.Role(c.Input.Metadata.Labels[cloudv1.LabelRole])
	return cloud.DefaultGroupName(c.Parent, role, func(name string) bool { return t.group(name) != nil }), nil
}

func defaultNodeGroup(_ context.Context, c *nodeGroupChange) error {
	c.New.Spec.ProviderClass = cloudv1.CanonicalProviderClass(c.New.Spec.ProviderClass)
	if c.Old == nil {
		c.New.Status.Phase = cloudv1.PhaseForming
	} else {
		c.New.Spec.ConfigPatches = restorePatches(c.New.Spec.ConfigPatches, c.Old.Spec.ConfigPatches)
		c.New.Spec.Machines = restoreEntries(c.New.Spec.Machines, c.Old.Spec.Machines)
	}
	tenant, err := cloud.Tenants.Get(c.Tx, c.Parent)
	if err != nil {
		return err
	}
	cloud.KeepGroupContract(tenant, c.New, c.Old)
	// Ignore the error here, because validation rejects a config that has no canonical form.
	if canonical, err := cloud.CanonicalConfig(c.New.Spec.ProviderConfig); err == nil {
		c.New.Spec.ProviderConfig = canonical
	}
	return nil
}

func (v validator) nodeGroup(c *nodeGroupChange) (field.ErrorList, error) {
	t, err := loadTenant(c.Tx, c.Parent)
	if err != nil {
		return nil, err
	}
	growth := groupPatchBytes(c.New)
	if c.Old != nil {
		growth -= groupPatchBytes(c.Old)
	} else if len(t.groups) >= maxNodeGroups {
		return nil, rest.Conflict("tenant %q has reached the limit of %d node groups", c.Parent, maxNodeGroups)
	}
	if err := t.checkPatchBytes(growth); err != nil {
		return nil, err
	}
	change, err := t.groupChange(c.Tx, c.Old, c.New)
	if err != nil {
		return nil, err
	}
	if errs := change.Validate(v.rulesIn(c.Tx)); len(errs) > 0 {
		return errs, nil
	}
	c.Warnings = change.Warnings(v.rules)
	after := t
	after.groups = append(slices.Clone(change.Others), c.New)
	addressErrs, errAddresses := v.validatePatchedAddresses(c.Tx, t, after, field.NewPath("spec"))
	imageErrs, errImage := v.validateVMImage(c, t)
	imageErrs = append(imageErrs, v.validateNewImages(c.Tx, t, after, field.NewPath("spec"))...)
	return slices.Concat(addressErrs, imageErrs, v.admitGroupBuild(c, t)), errors.Join(errAddresses, errImage)
}

func beforeNodeGroupDelete(_ context.Context, c *nodeGroupChange) error {
	t, err := loadTenant(c.Tx, c.Parent)
	if err != nil {
		return err
	}
	workers := t.machinesWith(cloudv1.LabelRole, string(cloudv1.RoleWorker))
	return ConflictIfRefused(cloud.CheckNodeGroupDeletion(c.Old, t.tenant, without(t.groups, c.Old), len(workers)))
}

// groupChange gathers the inputs for validating a node group. old is nil on create.
func (t tenantSnapshot) groupChange(r store.Reader, old, group *cloud.NodeGroup) (c cloud.NodeGroupChange, err error) {
	_, name := cloud.SplitName(group.Name)
	c = cloud.NodeGroupChange{
		New: group, Old: old, Tenant: t.tenant, Patches: t.patches,
		Others:         without(t.groups, old),
		Machines:       t.machinesWith(cloudv1.LabelNodeGroup, name),
		TenantMachines: t.machines,
		Taken:          map[string]string{},
		InUse:          map[string]string{},
	}
	addresses, _ := cloud.ConfigAddresses(group.Spec.ProviderConfig, nil)
	// A longer list is invalid, and looking it up would delay other writers.
	for _, address := range addresses[:min(len(addresses), cloud.MaxCount)] {
		if c.Taken[address.String()], err = addressOwner(r, address.String(), group.Name); err != nil {
			return c, err
		}
		if c.InUse[address.Host], err = vipUser(r, address.String()); err != nil {
			return c, err
		}
	}
	entries := group.Spec.Machines
	for _, e := range entries[:min(len(entries), cloud.MaxMachineSettings)] {
		host := cloud.StaticHost(e)
		if host == "" || assignsHost(old, host) {
			continue
		}
		// Conflicts among the group's own machines are found when their settings are resolved.
		own := func(m *cloud.Machine) bool { return cloud.Assigned(m) || cloud.Matches(e, m) }
		if c.InUse[host], err = hostUser(r, host, group.Name, own); err != nil {
			return c, err
		}
	}
	return c, nil
}

// assignsHost reports whether g, which may be nil, gives host to a machine as its static address.
func assignsHost(g *cloud.NodeGroup, host string) bool {
	return g != nil && slices.ContainsFunc(g.Spec.Machines, func(e cloudv1.MachineSettings) bool { return cloud.StaticHost(e) == host })
}

// vipUser describes the tenant whose VIP is the host of an address, or returns "".
func vipUser(r store.Reader, address string) (string, error) {
	tenant, err := cloud.VIPOwner(r, address)
	if tenant == "" {
		return "", err
	}
	return fmt.Sprintf("tenant %q as its control-plane VIP", tenant), nil
}

// hostUser describes the tenant, node group or machine that uses an IP address, or returns "". It
// ignores the given node group, and the machines for which own returns true.
func hostUser(r store.Reader, host, group string, own func(*cloud.Machine) bool) (string, error) {
	address := cloudv1.MachineAddress{Host: host, Port: cloudv1.DefaultTalosPort}.String()
	if user, err := vipUser(r, address); user != "" || err != nil {
		return user, err
	}
	if owner, err := addressOwner(r, address, group); owner != "" || err != nil {
		tenant, name := cloud.SplitName(owner)
		return fmt.Sprintf("node group %q of tenant %q", name, tenant), err
	}
	m, err := machineAt(r, address)
	if errors.Is(err, store.ErrNotFound) {
		return "", nil
	}
	if err != nil || own(m) {
		return "", err
	}
	return "machine " + cloud.DisplayName(m), nil
}

// addressOwner returns the stored name of a node group other than self that lists the address or
// owns the machine that has it, or "" if there is none.
func addressOwner(r store.Reader, address, self string) (string, error) {
	groups, err := r.List(store.Query{Kind: cloud.NodeGroups.Kind.Name, Index: "address", Value: address})
	if err != nil {
		return "", err
	}
	for _, g := range groups.Objects {
		if g.Name != self {
			return g.Name, nil
		}
	}
	m, err := machineAt(r, address)
	if errors.Is(err, store.ErrNotFound) {
		return "", nil
	}
	if err != nil || !cloud.Assigned(m) {
		return "", err
	}
	if owner := cloud.SubName(m.Labels[cloudv1.LabelTenant], m.Labels[cloudv1.LabelNodeGroup]); owner != self {
		return owner, nil
	}
	return "", nil
}
