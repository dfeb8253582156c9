package vms

import (
	"context"
	"slices"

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
	if err := r.follow(ctx, found); err != nil {
		return verdict{}, err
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
		return v, r.clearDifference(ctx)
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

// follow reassigns a missing VM to another host that has it. That is necessary after the server was
// restored from a backup that predates a migration. It returns errSuperseded if it reassigned the VM,
// and nil if there is no such host.
func (r *run) follow(ctx context.Context, found copies) error {
	name := found.live()
	// A locked copy is better than none, except for a deletion, which its host would refuse.
	if name == "" && len(found) == 1 && !r.vm.Deleting() {
		name = found.hosts()[0]
	}
	seen := found[name]
	if seen == nil {
		return nil
	}
	return r.updateAndRequeue(ctx, func(tx store.Tx, vm *atlas.VM) error {
		host, err := atlas.Hosts.Get(tx, name)
		if err != nil {
			return err
		}
		host.Status.UnknownVMs = slices.DeleteFunc(host.Status.UnknownVMs, func(u atlasv1.UnknownVM) bool { return u.ID == r.id })
		if vm.Status.Host == "" {
			vm.Status.Restarts = vm.Spec.Restarts // as at its placement
		}
		vm.Status.Host = name
		vm.Status.ID = r.id
		vm.Status.Reservations = nil
		vm.Status.SharedDisk = seen.Desired.StoragePool != ""
		vm.Status.LastMigrationID = "" // if that migration still locks this copy, it is stale and must stay locked
		atlas.Reserve(vm, name, atlas.SizeOf(&seen.Desired))
		return atlas.SaveHost(tx, host)
	})
}
