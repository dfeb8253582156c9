package migration

import (
	"context"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/vm"
)

func (a *attempt) restore(ctx context.Context) error {
	if err := a.undo(ctx, a.startSource, a.record.Status.StoppedAt != nil); err != nil {
		return err
	}
	return a.advance(ctx, StepRemove, func(tx store.Tx, p *Progress) error {
		if !p.Committed {
			return nil
		}
		if p.Force { // the source may not have the volumes anymore
			if err := vm.KeepVolumes(tx, a.vm); err != nil {
				return err
			}
		}
		return deleteVM(tx, a.vm)
	})
}

// startSource has the source run the guest again. If the guest may have changed a shared disk here, the source must
// boot it: the memory of its paused process no longer matches that disk.
func (a *attempt) startSource(ctx context.Context) error {
	p := a.record.Status
	if !p.Live || !p.Committed {
		return a.source.Start(ctx)
	}
	r, err := vm.Load(ctx, a.Store, a.vm)
	if err != nil {
		return err
	}
	if len(vm.SharedDisks(r)) > 0 {
		// A conflict means that the source has already taken the guest back.
		if _, err := a.source.Stop(ctx, p.received()); err != nil && metalclient.ErrorCode(err) != metalv1.CodeConflict {
			return err
		}
	}
	return a.source.Start(ctx)
}

// undo sends a rollback request to the source, and returns an error if it must be repeated.
//
// If the request is required and the guest may have run on this host, only success will do. Otherwise,
// a reply that the source has already left the migration is enough. A request that is not required is
// also skipped if the source rejects it or stays unreachable, because the source's lock expires by
// itself. After a forced abort, or before the VM has a record here, the request is sent once and its
// failure is ignored.
func (a *attempt) undo(ctx context.Context, request func(context.Context) error, required bool) error {
	p := a.record.Status
	if p.Force || !p.Imported {
		a.try(ctx, request)
		return nil
	}
	err := request(ctx)
	mustSucceed := required && p.Committed
	if err == nil || mustSucceed {
		return err
	}
	fault, permanent := classify(err)
	sourceMovedOn := fault.Code == metalv1.CodeNotFound || fault.Code == metalv1.CodeConflict
	canSkip := !required && (permanent || p.timedOut(a.Now()))
	if sourceMovedOn || canSkip {
		return nil
	}
	return err
}
