package api

import (
	"errors"
	"fmt"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// tenantSnapshot is a tenant and the objects that belong to it.
type tenantSnapshot struct {
	tenant   *cloud.Tenant
	groups   []*cloud.NodeGroup
	patches  []*cloud.ConfigPatch
	machines []*cloud.Machine
}

func loadTenant(r store.Reader, name string) (t tenantSnapshot, err error) {
	if t.tenant, err = cloud.Tenants.Get(r, name); err != nil {
		return t, err
	}
	children := store.Query{Prefix: cloud.SubName(name, "")}
	if t.groups, _, err = cloud.NodeGroups.List(r, children); err != nil {
		return t, err
	}
	if t.patches, _, err = cloud.ConfigPatches.List(r, children); err != nil {
		return t, err
	}
	t.machines, _, err = cloud.Machines.List(r, store.Query{Index: "tenant", Value: name})
	return t, err
}

// group returns the named node group, or nil.
func (t tenantSnapshot) group(name string) *cloud.NodeGroup {
	for _, g := range t.groups {
		if g.Name == cloud.SubName(t.tenant.Name, name) {
			return g
		}
	}
	return nil
}

func (t tenantSnapshot) machinesWith(label, value string) []*cloud.Machine {
	return slices.DeleteFunc(slices.Clone(t.machines), func(m *cloud.Machine) bool { return m.Labels[label] != value })
}

// without returns the objects other than obj, which may be nil.
func without[S, T any](objects []*store.Resource[S, T], obj *store.Resource[S, T]) []*store.Resource[S, T] {
	return slices.DeleteFunc(slices.Clone(objects), func(o *store.Resource[S, T]) bool { return obj != nil && o.Name == obj.Name })
}

// snapshotTenant takes the stored name of a tenant, node group or config patch.
func snapshotTenant(r store.Reader, name string) (resource.Snapshot, error) {
	tenant, _ := cloud.SplitName(name)
	t, err := loadTenant(r, tenant)
	if errors.Is(err, store.ErrNotFound) {
		return tenantSnapshot{}, nil
	}
	return t, err
}

// Diff implements [resource.Snapshot] by comparing the configuration of each existing machine.
func (t tenantSnapshot) Diff(snapshot resource.Snapshot) (*meta.DryRun, error) {
	before := snapshot.(tenantSnapshot)
	out := &meta.DryRun{Machines: []meta.MachineDifference{}}
	for _, group := range t.groups {
		_, name := cloud.SplitName(group.Name)
		old, machines := before.group(name), t.machinesWith(cloudv1.LabelNodeGroup, name)
		if old == nil || len(machines) == 0 {
			continue
		}
		diff, err := talos.Diff(talos.InputOf(before.tenant, before.patches, old), talos.InputOf(t.tenant, t.patches, group))
		if err != nil {
			return nil, fmt.Errorf("diff the configuration of node group %q: %w", name, err)
		}
		for _, m := range machines {
			if diff != "" && !m.Deleting() {
				out.Machines = append(out.Machines, meta.MachineDifference{Name: m.Name, NodeGroup: name, Diff: diff})
			}
		}
	}
	return out, nil
}
