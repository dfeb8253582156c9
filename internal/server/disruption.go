package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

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

// membership is the place of a VM in a tenant.
type membership struct {
	// tenant is empty if the VM belongs to none.
	tenant       string
	controlPlane bool
	// address is the host of the machine's management address.
	address string
}

// membershipOf returns the membership of the machine that vm runs. If that is none of machines, it uses
// the labels of vm, because a VM that a tenant has created can join etcd before its machine is bound.
func membershipOf(vm *atlas.VM, machines []*cloud.Machine) membership {
	for _, m := range machines {
		tenant := m.Labels[cloudv1.LabelTenant]
		if tenant != "" && runsMachine(vm, m) {
			address, _ := cloudv1.ParseMachineAddress(m.Spec.ManagementAddress) // an invalid address matches nothing
			return membership{tenant: tenant, controlPlane: cluster.IsControlPlane(m), address: address.Host}
		}
	}
	return membership{
		tenant:       vm.Labels[cloudv1.LabelTenant],
		controlPlane: cloudv1.Role(vm.Labels[cloudv1.LabelRole]) == cloudv1.RoleControlPlane,
		address:      vm.Status.PublicIPv4.String(),
	}
}

func readMembership(r store.Reader, vm *atlas.VM) (membership, error) {
	machines, err := machinesIn(r, []*atlas.VM{vm})
	if err != nil {
		return membership{}, fmt.Errorf("find the machine in VM %s: %w", vm.Name, err)
	}
	return membershipOf(vm, machines), nil
}

// canDisrupt implements [migrations.Config.CanDisrupt].
func (g moveGuard) canDisrupt(r store.Reader, vm *atlas.VM, reboots bool) (waitFor string, err error) {
	member, err := readMembership(r, vm)
	if err != nil || member.tenant == "" {
		return "", err
	}
	name := member.tenant
	tenant, err := cluster.Read(r, name)
	if errors.Is(err, store.ErrNotFound) {
		return "", nil
	}
	if err != nil {
		return "", fmt.Errorf("read tenant %s: %w", name, err)
	}
	if member.controlPlane {
		waitFor, err = g.controlPlaneWait(r, tenant, vm, member.address)
	}
	if waitFor != "" || err != nil || !reboots {
		return waitFor, err
	}
	// Atlas cannot evict pods, so its reboot would bypass disruption budgets, maxUnavailable and health checks.
	return fmt.Sprintf(`it could not move live, and the server does not reboot a machine of tenant %s by itself; `+
		`before you move it by hand, evict its pods with "kubectl drain"`, name), nil
}

// controlPlaneWait returns why etcd cannot spare the control-plane machine in vm, or "".
func (g moveGuard) controlPlaneWait(r store.Reader, tenant *cluster.Snapshot, vm *atlas.VM, address string) (string, error) {
	name := tenant.Tenant.Name
	if blocker := disruption.MoveBlocker(tenant, address); blocker != "" {
		return fmt.Sprintf("tenant %s: %s", name, blocker), nil
	}
	if vm.Status.Migration != "" { // The checks below ran when this migration started.
		return "", nil
	}
	// A machine that is moving, or was just rebooted, counts as healthy until its next probe.
	moves, err := g.moves(r, name)
	if err != nil {
		return "", err
	}
	for _, move := range moves {
		if move.VM != vm.Name {
			return fmt.Sprintf("tenant %s: VM %s is moving or was rebooted by its move, and its health is not known yet", name, move.VM), nil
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

// started implements [migrations.Config.Started].
func (g moveGuard) started(tx store.Tx, vm *atlas.VM) error {
	member, err := readMembership(tx, vm)
	if err != nil || !member.controlPlane {
		return err
	}
	return g.recordMoves(tx, member.tenant)
}

func (g moveGuard) recordMoves(tx store.Tx, name string) error {
	tenant, err := atlas.Lookup(tx, cloud.Tenants, name)
	if tenant == nil {
		return err
	}
	moves, err := g.moves(tx, name)
	if err != nil {
		return err
	}
	return disruption.SetMoves(tx, tenant, moves)
}

// moves returns the control-plane VMs of a tenant that are moving, or were rebooted by a move and have
// not been probed since.
func (g moveGuard) moves(r store.Reader, tenant string) ([]cluster.Move, error) {
	machines, _, err := cloud.Machines.List(r, store.Query{Index: "tenant", Value: tenant})
	if err != nil {
		return nil, fmt.Errorf("list the machines of tenant %s: %w", tenant, err)
	}
	machines = cluster.Filter(machines, cluster.IsControlPlane)
	guests, _, err := atlas.VMs.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list VMs: %w", err)
	}
	var moves []cluster.Move
	for _, vm := range guests {
		member := membershipOf(vm, machines)
		if member.tenant != tenant || !member.controlPlane {
			continue
		}
		history, err := migrations.History(r, vm)
		if err != nil {
			return nil, fmt.Errorf("list the migrations of VM %s: %w", vm.Name, err)
		}
		migration := vm.Status.Migration
		if i := slices.IndexFunc(history, g.unobserved); i >= 0 && migration == "" {
			migration = history[i].Name
		}
		if migration != "" {
			moves = append(moves, cluster.Move{VM: vm.Name, Migration: migration, Address: member.address})
		}
	}
	return moves, nil
}

// add registers the controller that removes moves from their tenant's record once they have ended.
// It has one key, because an event of a migration does not identify the tenant.
func (g moveGuard) add(m *reconcile.Manager) error {
	const name, key = "control-plane-moves", "all"
	all := func(store.Event) []string { return []string{key} }
	m.Wake(name, key) // The migrations of recorded moves may be gone when the server starts.
	return m.Add(reconcile.Controller{
		Name: name, Reconciler: reconcile.Func(g.followMoves), BackoffMax: movePoll, Debounce: movePoll,
		Sources: []reconcile.Source{{Query: store.Query{Kind: atlas.Migrations.Kind.Name}, Keys: all}},
	})
}

func (g moveGuard) followMoves(ctx context.Context, _ string) (reconcile.Result, error) {
	var moving []string
	failures := g.store.View(ctx, func(r store.Reader) (err error) {
		moving, err = tenantsWithMoves(r)
		return err
	})
	if len(moving) == 0 {
		return reconcile.Result{}, failures
	}
	for _, name := range moving {
		err := g.store.Update(ctx, func(tx store.Tx) error { return g.recordMoves(tx, name) })
		failures = errors.Join(failures, err)
	}
	return reconcile.Result{After: movePoll}, failures
}

// tenantsWithMoves returns the names of the tenants that have recorded moves. If a record is unreadable,
// it returns the other tenants along with the error.
func tenantsWithMoves(r store.Reader) (names []string, failures error) {
	tenants, _, err := cloud.Tenants.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list tenants: %w", err)
	}
	for _, tenant := range tenants {
		moves, err := disruption.Moves(r, tenant)
		failures = errors.Join(failures, err)
		if len(moves) > 0 {
			names = append(names, tenant.Name)
		}
	}
	return names, failures
}
