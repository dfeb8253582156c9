package migration

import (
	"context"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/vm"
)

// Discard ends this host's side of the migration that has locked a VM. The local copy of the VM is
// deleted without being started, even if it is the only copy. Discard needs no response from the other
// host and does not wait for the teardown. It returns vm.ErrConflict if the VM is not locked.
// The VM's volumes are kept if the guest may have run with them.
func Discard(ctx context.Context, s *Source, d *Destination, id string) error {
	r, err := vm.Load(ctx, s.Store, id)
	switch {
	case err != nil:
		return err
	case r.Deleting() && (r.Spec.Lock == nil || r.Spec.Lock.Role == metalv1.RoleSource):
		return nil
	case r.Spec.Lock == nil:
		return conflictf("the migration of virtual machine %s has just ended; try again", id)
	case r.Spec.Lock.Role == metalv1.RoleSource:
		return s.discard(ctx, r.Spec.Lock.ID)
	}
	return d.discard(ctx, r.Spec.Lock.ID)
}

// discard is like Destroy, but does not require that the guest has been handed over.
func (s *Source) discard(ctx context.Context, id string) error {
	r, err := load(ctx, s.Store, SourceRecords, id)
	if err != nil {
		return err
	}
	ref := r.Spec
	ref.ID = id
	_, err = s.update(ctx, ref, func(tx store.Tx, st *SourceStatus) error {
		if st.State.ended() {
			return wrongState(st.State)
		}
		*st = SourceStatus{State: Destroyed}
		if err := vm.KeepVolumes(tx, ref.VM); err != nil {
			return err
		}
		return deleteVM(tx, ref.VM)
	})
	if err == nil {
		s.Sender.Cancel(id)
	}
	return err
}

// discard is like a forced Abort, but also overrides a finish that is waiting for the source.
func (d *Destination) discard(ctx context.Context, id string) error {
	_, err := d.request(ctx, id, true, func(tx store.Tx, r *Record) error {
		if r.Status.Step == StepCompleted {
			return conflictf("migration %s has just ended; try again", id)
		}
		r.Status.Aborted = true
		if r.Status.Step.rollingBack() {
			return nil
		}
		return rollBack(tx, r)
	})
	return err
}
