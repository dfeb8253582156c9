package server

import (
	"errors"
	"fmt"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/migrations"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/kernel/store"
)

// controlPlaneGuard keeps Atlas from moving a control-plane VM that its tenant cannot spare.
type controlPlaneGuard struct {
	// startedAt is when the server began to probe machines.
	startedAt time.Time
	// settle is the time within which every machine is probed again.
	settle time.Duration
}

func newControlPlaneGuard() controlPlaneGuard {
	t := cluster.Timing{}.WithDefaults()
	return controlPlaneGuard{startedAt: time.Now(), settle: 2*t.ProbeInterval + t.MachineProbeTimeout}
}

// canDisrupt implements [migrations.Config.CanDisrupt].
func (g controlPlaneGuard) canDisrupt(r store.Reader, vm *atlas.VM) (waitFor string, err error) {
	if cloudv1.Role(vm.Labels[cloudv1.LabelRole]) != cloudv1.RoleControlPlane {
		return "", nil
	}
	name := vm.Labels[cloudv1.LabelTenant]
	tenant, err := cluster.Read(r, name)
	if errors.Is(err, store.ErrNotFound) {
		return "", nil
	}
	if err != nil {
		return "", err
	}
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
func (g controlPlaneGuard) unobserved(m *atlas.Migration) bool {
	if m.Status.Mode != atlasv1.MigrationCold {
		return false
	}
	probingFor := min(time.Since(m.UpdatedAt), time.Since(g.startedAt))
	return probingFor < g.settle
}
