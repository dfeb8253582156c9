package api

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// maxTenantPatchBytes limits the text of all of a tenant's patches, which every write loads.
	maxTenantPatchBytes = 4 << 20
	// maxDiffBytes limits the diffs in the response to a dry run.
	maxDiffBytes = 512 << 10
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

// generations returns a text that changes with the spec of the tenant, a node group or a patch.
func (t tenantSnapshot) generations() string {
	text := fmt.Appendln(nil, t.tenant.Name, t.tenant.Generation)
	for _, g := range t.groups {
		text = fmt.Appendln(text, g.Name, g.Generation)
	}
	for _, p := range t.patches {
		text = fmt.Appendln(text, p.Name, p.Generation)
	}
	return string(text)
}

func (t tenantSnapshot) machinesWith(label, value string) []*cloud.Machine {
	return slices.DeleteFunc(slices.Clone(t.machines), func(m *cloud.Machine) bool { return m.Labels[label] != value })
}

// checkPatchBytes rejects a change in the size of patches that takes the tenant over its limit.
func (t tenantSnapshot) checkPatchBytes(growth int) error {
	total := growth + patchBytes(t.tenant.Spec.ConfigPatches)
	for _, g := range t.groups {
		total += groupPatchBytes(g)
	}
	for _, p := range t.patches {
		total += len(p.Spec.Patch)
	}
	if growth > 0 && total > maxTenantPatchBytes {
		return rest.Conflict("the patches of tenant %q and its node groups would exceed %d MiB in total", t.tenant.Name, maxTenantPatchBytes>>20)
	}
	return nil
}

func groupPatchBytes(g *cloud.NodeGroup) int {
	n := patchBytes(g.Spec.ConfigPatches)
	for _, e := range g.Spec.Machines {
		n += patchBytes(e.ConfigPatches)
	}
	return n
}

func patchBytes(patches []cloudv1.InlinePatch) (n int) {
	for _, p := range patches {
		n += len(p.Patch)
	}
	return n
}

// without returns the objects other than obj, which may be nil.
func without[S, T any](objects []*store.Resource[S, T], obj *store.Resource[S, T]) []*store.Resource[S, T] {
	return slices.DeleteFunc(slices.Clone(objects), func(o *store.Resource[S, T]) bool { return obj != nil && o.Name == obj.Name })
}

// snapshotTenant loads the tenant that an object belongs to. name is the stored name of a tenant,
// node group or config patch.
func snapshotTenant(r store.Reader, name string) (resource.Snapshot, error) {
	tenant, _ := cloud.SplitName(name)
	t, err := loadTenant(r, tenant)
	if errors.Is(err, store.ErrNotFound) {
		return tenantSnapshot{}, nil
	}
	return t, err
}

// inputChange holds the inputs of a machine's configuration before and after a write.
type inputChange struct{ from, to talos.ConfigInput }

// Diff implements [resource.Snapshot] by comparing the configuration of each existing machine.
func (t tenantSnapshot) Diff(ctx context.Context, snapshot resource.Snapshot) (*meta.DryRun, error) {
	before := snapshot.(tenantSnapshot)
	out := &meta.DryRun{Machines: []meta.MachineDifference{}}
	var (
		diffed inputChange // the inputs of diff, which consecutive machines often share
		diff   string
		size   int
	)
	for _, group := range t.groups {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		_, name := cloud.SplitName(group.Name)
		old := before.group(name)
		machines := t.machinesWith(cloudv1.LabelNodeGroup, name)
		if old == nil || len(machines) == 0 {
			continue
		}
		shared := inputChange{talos.InputOf(before.tenant, before.patches, old), talos.InputOf(t.tenant, t.patches, group)}
		resolved := cloud.ResolveSettings(t.tenant, group, t.machines)
		for _, m := range machines {
			next := shared
			changed := *m
			if r, ok := resolved[m.Name]; ok && !reflect.DeepEqual(r.Settings, m.Status.Settings) {
				changed.Status.Settings = r.Settings
				next = inputChange{next.from.For(m), next.to.For(&changed)}
			}
			next.from.Patches = slices.Concat(next.from.Patches, shared.from.MachinePatches(before.patches, m))
			next.to.Patches = slices.Concat(next.to.Patches, shared.to.MachinePatches(t.patches, &changed))
			if reflect.DeepEqual(next.from, next.to) {
				continue
			}
			if !reflect.DeepEqual(next, diffed) {
				err := ctx.Err()
				if err != nil {
					return nil, err
				}
				diffed = next
				if diff, err = talos.Diff(next.from, next.to); err != nil {
					// Do not fail: the old configuration may be invalid, and this write may be the fix.
					diff = fmt.Sprintf("(no diff: %.1000s)\n", err)
				}
			}
			if diff == "" || m.Deleting() {
				continue
			}
			shown := "(diff omitted: the response would be too large)\n"
			if size+len(diff) <= maxDiffBytes {
				shown = diff
				size += len(diff)
			}
			out.Machines = append(out.Machines, meta.MachineDifference{Name: m.Name, DisplayName: cloud.DisplayName(m), NodeGroup: name, Diff: shown})
		}
	}
	return out, nil
}
