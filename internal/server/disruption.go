package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/migrations"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// movePoll is how often recorded moves are checked for their end.
const movePoll = 2 * time.Second

// moveGuard keeps Atlas from moving or rebooting a VM that its tenant cannot spare, and keeps the
// tenant from disrupting its control plane during a move.
type moveGuard struct {
	store store.Store
	// startedAt is when the server began to probe machines.
	startedAt time.Time
	// settle is the time within which every machine is probed again.
	settle time.Duration
}

func newMoveGuard(s store.Store) moveGuard {
	t := cluster.Timing{}.WithDefaults()
	return moveGuard{store: s, startedAt: time.Now(), settle: 2*t.ProbeInterval + t.MachineProbeTimeout}
}

// canDisrupt implements [migrations.Config.CanDisrupt].
func (g moveGuard) canDisrupt(r store.Reader, vm *atlas.VM, reboots bool) (waitFor string, err error) {
	name := vm.Labels[cloudv1.LabelTenant]
	if name == "" {
		return "", nil
	}
	tenant, err := cluster.Read(r, name)
	if errors.Is(err, store.ErrNotFound) {
		return "", nil
	}
	if err != nil {
		return "", fmt.Errorf("read tenant %s: %w", name, err)
	}
	if controlPlaneOf(vm.Labels) != "" {
		waitFor, err = g.controlPlaneWait(r, tenant, vm)
	}
	if waitFor != "" || err != nil || !reboots {
		return waitFor, err
	}
	// Atlas cannot evict pods, so its reboot would bypass disruption budgets, maxUnavailable and health checks.
	return fmt.Sprintf(`it could not move live, and the server does not reboot a machine of tenant %s by itself; `+
		`before you move it by hand, evict its pods with "kubectl drain"`, name), nil
}

// controlPlaneWait returns why etcd cannot spare the control-plane machine in vm, or "".
func (g moveGuard) controlPlaneWait(r store.Reader, tenant *cluster.Snapshot, vm *atlas.VM) (string, error) {
	name := tenant.Tenant.Name
	if blocker := disruption.MoveBlocker(tenant, vm.Status.PublicIPv4.String()); blocker != "" {
		return fmt.Sprintf("tenant %s: %s", name, blocker), nil
	}
	if vm.Status.Migration != "" { // The checks below ran when this migration started.
		return "", nil
	}
	// A machine that was just rebooted counts as healthy until its next probe.
	peers, err := atlas.FindVMs(r, atlas.BySpec, atlas.Reference("group", vm.Spec.Placement.Group))
	if err != nil {
		return "", err
	}
	for _, peer := range peers {
		history, err := migrations.History(r, peer)
		if err != nil {
			return "", err
		}
		if peer.Name != vm.Name && slices.ContainsFunc(history, g.unobserved) {
			return fmt.Sprintf("tenant %s: VM %s was rebooted by its move, and its health is not known yet", name, peer.Name), nil
		}
	}
	return "", nil
}

// unobserved reports whether m may have rebooted a guest that has not been probed since.
func (g moveGuard) unobserved(m *atlas.Migration) bool {
	if m.Status.Mode != atlasv1.MigrationCold {
		return false
	}
	probingFor := min(time.Since(m.UpdatedAt), time.Since(g.startedAt))
	return probingFor < g.settle
}

// controlPlaneOf returns the tenant whose control plane a VM with these labels belongs to, or "".
func controlPlaneOf(vmLabels map[string]string) string {
	if cloudv1.Role(vmLabels[cloudv1.LabelRole]) != cloudv1.RoleControlPlane {
		return ""
	}
	return vmLabels[cloudv1.LabelTenant]
}

// started implements [migrations.Config.Started].
func (g moveGuard) started(tx store.Tx, vm *atlas.VM) error {
	if tenant := controlPlaneOf(vm.Labels); tenant != "" {
		return g.recordMoves(tx, tenant)
	}
	return nil
}

// recordMoves records which control-plane VMs of the named tenant are moving, or were rebooted by a
// move and have not been probed since.
func (g moveGuard) recordMoves(tx store.Tx, name string) error {
	tenant, err := atlas.Lookup(tx, cloud.Tenants, name)
	if tenant == nil {
		return err
	}
	selector := labels.Set{cloudv1.LabelTenant: name, cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}.AsSelector()
	members, _, err := atlas.VMs.List(tx, store.Query{Selector: selector})
	if err != nil {
		return fmt.Errorf("list the control-plane VMs of tenant %s: %w", name, err)
	}
	var moves []cluster.Move
	for _, vm := range members {
		history, err := migrations.History(tx, vm)
		if err != nil {
			return fmt.Errorf("list the migrations of VM %s: %w", vm.Name, err)
		}
		migration := vm.Status.Migration
		if i := slices.IndexFunc(history, g.unobserved); i >= 0 && migration == "" {
			migration = history[i].Name
		}
		if migration != "" {
			moves = append(moves, cluster.Move{VM: vm.Name, Migration: migration, Address: vm.Status.PublicIPv4.String()})
		}
	}
	return disruption.SetMoves(tx, tenant, moves)
}

// add registers the controller that removes moves from their tenant's record once they have ended.
func (g moveGuard) add(m *reconcile.Manager) error {
	tenantOf := func(e store.Event) []string {
		if tenant := controlPlaneOf(e.Object.Labels); tenant != "" {
			return []string{tenant}
		}
		return nil
	}
	return m.Add(reconcile.Controller{
		Name: "control-plane-moves", Reconciler: reconcile.Func(g.followMoves), BackoffMax: movePoll, Debounce: movePoll,
		Sources: []reconcile.Source{
			{Query: store.Query{Kind: atlas.VMs.Kind.Name}, Keys: tenantOf},
			{Query: store.Query{Kind: cloud.Tenants.Kind.Name}}, // its VMs may be gone when the server starts
		},
	})
}

func (g moveGuard) followMoves(ctx context.Context, name string) (reconcile.Result, error) {
	var moves []cluster.Move
	err := g.store.View(ctx, func(r store.Reader) error {
		tenant, err := atlas.Lookup(r, cloud.Tenants, name)
		if tenant == nil {
			return err
		}
		moves, err = disruption.Moves(r, tenant)
		return err
	})
	if err != nil || len(moves) == 0 {
		return reconcile.Result{}, err
	}
	return reconcile.Result{After: movePoll}, g.store.Update(ctx, func(tx store.Tx) error { return g.recordMoves(tx, name) })
}
