package vms

import (
	"context"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// missing handles a VM that its host does not have.
func (r *run) missing(ctx context.Context) (verdict, error) {
	s := &r.vm.Status
	wasOnHost := r.isVerified(r.vm) || r.lastVerdict().reason == reasonDeleting
	if r.vm.Deleting() && wasOnHost {
		return r.finishDeletion(ctx)
	}
	r.setVerified(r.vm.Name, "")
	reportsWait, err := r.awaitReports(ctx) // before findCopies, which reads the reports
	if err != nil {
		return verdict{}, err
	}
	if reportsWait.reason != "" {
		if s.ID != "" {
			s.State = atlasv1.StateUnknown
		}
		return reportsWait, nil
	}
	found, err := r.findCopies(ctx, r.id, s.Host)
	if err != nil {
		return verdict{}, err
	}
	if v, err := r.follow(ctx, found); err != nil || v.reason != "" {
		return v, err
	}
	if v, err := r.awaitUnknownHosts(ctx); err != nil || v.reason != "" {
		return v, err
	}
	if v, err := r.awaitOtherHosts(ctx, found); err != nil || v.reason != "" {
		return v, err
	}
	switch {
	case r.vm.Deleting():
		return r.finishDeletion(ctx)
	case s.Host == "":
		return waiting(paceIdle, meta.ReasonReconciling, "waiting to be placed"), nil // the report of it was out of date
	case r.host == nil:
		s.State = atlasv1.StateLost
		v := stalled(paceIdle, reasonLost, "host %s was removed; join it again to recover the VM, or delete the VM", s.Host)
		if s.SharedDisk {
			v.message += "; until then, its disk is intact in storage pool " + r.vm.Spec.StoragePool
		}
		return withFailover(r.vm, v, "was removed"), r.clearDifference(ctx)
	case r.relocating():
		return verdict{}, r.updateAndRequeue(ctx, finishRelocation)
	case s.ID != "":
		return r.lost(ctx)
	}
	return r.create(ctx)
}

// awaitUnknownHosts returns a reason to wait if a missing VM may be on a host that the server does not
// manage, and the zero verdict otherwise.
func (r *run) awaitUnknownHosts(ctx context.Context) (verdict, error) {
	if r.vm.Status.Host == "" {
		return verdict{}, nil
	}
	var unaccounted string
	err := r.cfg.Store.View(ctx, func(v store.Reader) (err error) {
		unaccounted, err = atlas.Unaccounted(v, r.id)
		return err
	})
	if err != nil || unaccounted == "" {
		return verdict{}, err
	}
	r.vm.Status.State = atlasv1.StateUnknown
	return waiting(paceFast, reasonHostUnreachable, "host %s does not have the VM, and %s", r.vm.Status.Host, unaccounted), r.clearDifference(ctx)
}
