package removal

import (
	"context"
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

// save stores the removals of s, which must have been read in tx.
func save(tx store.Tx, s *cluster.Snapshot) error {
	return cluster.RemovalsRecord.Write(tx, s.Tenant.UID, s.Removals)
}

// Schedule replaces the removal list with planned, which must include the removals in progress.
// Removals that it omits are canceled. s must have been read in tx, and is updated to match.
func Schedule(tx store.Tx, s *cluster.Snapshot, planned []cluster.Removal) error {
	previous := s.Removals.Entries
	s.Removals.Entries = planned
	for _, entry := range slices.Concat(previous, planned) {
		m := s.Machine(entry.Machine)
		if m == nil {
			continue
		}
		var err error
		scheduled := s.Removals.Has(entry.Slot)
		switch {
		case !scheduled && m.Status.Stage == cloudv1.StageRemoving:
			m.Status.Stage = cloudv1.StageInitializing // The prober takes over again.
			err = cloud.Machines.Update(tx, m)
		case scheduled && !cluster.IsControlPlane(m):
			// A control-plane machine is marked only when its removal is committed. Until then it
			// must report its health, which decides whether it or a peer is removed.
			err = markRemoving(tx, m)
		}
		if err != nil {
			return err
		}
	}
	if slices.Equal(previous, planned) {
		return nil
	}
	return save(tx, s)
}

// ScheduleAll puts every machine of a deleted tenant on the removal list, and returns the resulting
// snapshot. Machines that were deleted with force are released without waiting for the others.
func (r *Remover) ScheduleAll(ctx context.Context, t *cloud.Tenant) (*cluster.Snapshot, error) {
	err := cluster.Update(ctx, r.Store, t, func(tx store.Tx, current *cluster.Snapshot) error {
		changed := false
		for _, m := range current.Machines {
			slot := cluster.Slot(m)
			if entry := current.Removals.Of(slot); entry == nil || entry.Machine != m.Name {
				changed = true
				current.Removals.Entries = append(withoutSlot(current.Removals.Entries, slot), cluster.Removal{
					Slot: slot, Machine: m.Name, Reason: cluster.RemovalTenantDeleted, Since: time.Now(), Committed: true,
				})
			}
			update := markRemoving
			if cluster.Forced(m) {
				update = unbind
			}
			if err := update(tx, m); err != nil {
				return err
			}
		}
		if !changed {
			return nil
		}
		return save(tx, current)
	})
	if err != nil {
		return nil, err
	}
	return cluster.Load(ctx, r.Store, t.Name)
}

func withoutSlot(entries []cluster.Removal, slot string) []cluster.Removal {
	return cluster.Filter(entries, func(entry cluster.Removal) bool { return entry.Slot != slot })
}

// markRemoving sets the stage of m to removing. The prober does not overwrite that stage.
func markRemoving(tx store.Tx, m *cloud.Machine) error {
	if m.Status.Stage == cloudv1.StageRemoving {
		return nil
	}
	m.Status.Stage = cloudv1.StageRemoving
	m.Status.Ready = false
	m.Status.LastError = ""
	return cloud.Machines.Update(tx, m)
}

// Replace cancels every removal, even those in progress, and the deletion of stale Nodes. It then
// schedules the given removals. It is for a list that no longer describes the cluster.
func Replace(tx store.Tx, tenant string, entries []cluster.Removal) error {
	s, err := cluster.Read(tx, tenant)
	if err != nil {
		return fmt.Errorf("read tenant %s: %w", tenant, err)
	}
	s.Removals.StaleNodes = nil
	if err := Schedule(tx, s, entries); err != nil {
		return err
	}
	return save(tx, s)
}
