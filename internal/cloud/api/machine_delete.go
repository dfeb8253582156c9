package api

import (
	"context"
	"slices"

	"k8s.io/apimachinery/pkg/labels"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
)

const flagScaleDown = "scaleDown"

// beforeMachineDelete hands an assigned machine to its controller for teardown. Because teardown
// wipes the machine, the request must name the tenant.
func (v validator) beforeMachineDelete(_ context.Context, c *machineChange) error {
	m := *c.Old
	tenant := m.Labels[cloudv1.LabelTenant]
	if c.Parent != tenant {
		users := []meta.ObjectReference{{Kind: "Tenant", Name: tenant}}
		return rest.InUse(users, "machine %s belongs to tenant %q; delete it at /api/v1/tenants/%[2]s/machines/%s", cloud.DisplayName(&m), tenant, m.Name)
	}
	if tenant == "" {
		return nil
	}
	if c.Flags[resource.FlagForce] {
		m.Annotations = labels.Merge(m.Annotations, labels.Set{cloudv1.AnnotationForceDelete: "true"})
	}
	if m.Deleting() && !c.Flags[flagScaleDown] {
		return cloud.Machines.Update(c.Tx, &m)
	}
	t, err := loadTenant(c.Tx, tenant)
	if err != nil {
		return err
	}
	restore, err := cloud.ActiveRestore(c.Tx, tenant)
	if err != nil {
		return err
	}
	// The last control-plane machine needs no protection if its group is already being deleted, or
	// if a restore is about to replace the etcd data.
	group := t.group(m.Labels[cloudv1.LabelNodeGroup])
	groupDeleting := group != nil && group.Deleting()
	if !groupDeleting && !cloud.DiscardsEtcd(restore) {
		if err := cloud.CheckMachineDeletion(&m, t.tenant, t.machines); err != nil {
			return ConflictIfRefused(err)
		}
	}
	// A repeated request must not lower the count twice. Only a list of addresses shows whether the
	// count still includes a deleted machine.
	listsAddresses := group != nil && len(cloud.ListedAddresses(group)) > 0
	if c.Flags[flagScaleDown] && (!m.Deleting() || listsAddresses) {
		if err := v.scaleDown(c.Tx, t, &m); err != nil {
			return err
		}
		m.Annotations = labels.Merge(m.Annotations, labels.Set{cloudv1.AnnotationDeleteMachine: "true"})
	}
	if !m.Deleting() && !slices.Contains(m.Finalizers, cloudv1.FinalizerTeardown) {
		m.Finalizers = append(m.Finalizers, cloudv1.FinalizerTeardown)
	}
	return cloud.Machines.Update(c.Tx, &m)
}

// scaleDown takes m out of the spec of its node group.
func (v validator) scaleDown(tx *resource.Tx, t tenantSnapshot, m *cloud.Machine) error {
	name := m.Labels[cloudv1.LabelNodeGroup]
	old := t.group(name)
	if old == nil {
		return rest.Conflict("node group %q does not exist; delete the machine without scaleDown", name)
	}
	if old.Deleting() || t.tenant.Deleting() {
		return nil
	}
	spec, changed, err := cloud.WithoutMachine(old, m, t.machines)
	if err != nil || !changed {
		return err
	}
	group := *old
	group.Spec = spec
	// The validation must see that m is the machine that leaves.
	leaving := *m
	leaving.Annotations = labels.Merge(m.Annotations, labels.Set{cloudv1.AnnotationDeleteMachine: "true"})
	t.machines = append(slices.DeleteFunc(slices.Clone(t.machines), func(other *cloud.Machine) bool { return other.Name == m.Name }), &leaving)
	change, err := t.groupChange(tx, old, &group)
	if err != nil {
		return err
	}
	if errs := change.Validate(v.rulesIn(tx)); len(errs) > 0 {
		return rest.Conflict("cannot scale node group %q down to %d: %v", name, group.Spec.Count, errs.ToAggregate())
	}
	return cloud.NodeGroups.Update(tx, &group)
}
