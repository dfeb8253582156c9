package failover

import (
	"errors"
	"fmt"
	"slices"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/kernel/store"
)

// RetryObstacle returns why vm cannot fail over again from a new host that fails to start it, or "" if it can.
// recovered is whether that host has installed the VM's saved state. If so, the fault may lie with the VM itself, so the
// VM leaves each such host only once.
func RetryObstacle(r store.Reader, vm *atlas.VM, recovered bool) (string, error) {
	if obstacle, err := obstacleOf(r, vm); err != nil || obstacle != "" {
		return obstacle, err
	}
	s := &vm.Status
	if s.TargetStoragePool != "" || s.FormerStoragePool != "" {
		return "its boot disk is moving", nil
	}
	var ruledOut []string
	if recovered {
		ruledOut = s.Failover.FailedOn
	}
	if slices.Contains(ruledOut, s.Host) {
		return "the other hosts have been tried", nil
	}
	err := tryPlacing(r, vm, placement.Avoid{RuledOut: ruledOut})
	if noFit, ok := errors.AsType[*placement.NoFitError](err); ok {
		return noFit.Error(), nil
	}
	return "", err
}

// Retry makes the failover of vm pending again, and records that its host must release it. See [RetryObstacle] for
// recovered. The caller must store vm.
func Retry(tx store.Tx, vm *atlas.VM, recovered bool) error {
	s := &vm.Status
	last := s.Failover
	if err := markPending(tx, vm); err != nil {
		return err
	}
	s.Failover.From = last.From
	s.Failover.RefusedBy = atlas.Union(last.RefusedBy, []string{s.Host})
	s.Failover.FailedOn = last.FailedOn
	if recovered {
		s.Failover.FailedOn = atlas.Union(last.FailedOn, []string{s.Host})
	}
	if err := atlas.HandOverVolumes(tx, vm); err != nil {
		return fmt.Errorf("hand over the volumes of VM %s: %w", vm.Name, err)
	}
	return nil
}
