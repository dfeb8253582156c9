package restores

import (
	"context"
	"fmt"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// disk is a disk that a restore replaces.
type disk struct {
	metalv1.DiskSize
	// source is its name in the backup or snapshot.
	source string
}

// replace stages the disks on the host or, if that has them all, commits them. The commit has a run of its own,
// so that it rests on a fresh look at the VM.
func (r *run) replace(ctx context.Context) error {
	var disks []disk
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		disks, err = r.awaitDisks(view)
		return err
	})
	switch {
	case err != nil:
		return err
	case r.hostState() == "" && r.seen.Restore != nil && r.seen.Restore.State == metalv1.RestorePreparing:
		return r.discard(ctx) // an earlier restore has left it
	case r.hostState() != "" && len(r.seen.Restore.Missing) == 0:
		return r.commit(ctx)
	case isRollback(r.restore):
		_, err := r.create(ctx, metalv1.RestoreSpec{RestorePoint: r.source.snapshot.Status.ID})
		return err
	}
	select {
	case r.copies <- struct{}{}:
		defer func() { <-r.copies }()
		return r.copyDisks(ctx, disks)
	default:
		return waitError{message: "waiting for other restores to copy their disks", queued: true}
	}
}

// awaitDisks returns the disks to replace, once the VM has them on its host.
func (r *run) awaitDisks(view store.Reader) ([]disk, error) {
	t, err := loadTarget(view, r.restore)
	if err != nil {
		return nil, err
	}
	disks := []disk{{metalv1.DiskSize{Name: metalv1.BootDiskName, SizeMiB: r.source.Resources.DiskMiB}, metalv1.BootDiskName}}
	// Until the host has applied a spec, a new VM may be deleted there and created on another.
	settled := r.seen != nil && (r.seen.Observed.Generation > 0 || !atlas.AwaitsRestore(&t.vm.Metadata))
	provided := settled && r.seen.Desired.DiskMiB >= disks[0].SizeMiB
	for _, to := range r.restore.Status.Volumes {
		v := t.volumes[to.Name]
		tooSmall := v.Status.ID != "" && v.Status.SizeMiB < to.Source.SizeMiB
		if tooSmall || v.Status.Move != nil {
			return nil, waitError{message: fmt.Sprintf("waiting for volume %s: %s", v.Name, atlas.ReadyCondition(v.Status.Readiness).Message), queued: v.Status.Move != nil}
		}
		provided = provided && slices.ContainsFunc(r.seen.Desired.Volumes, func(a metalv1.VolumeAttachment) bool { return a.ID == v.Status.ID })
		disks = append(disks, disk{metalv1.DiskSize{Name: v.Status.ID, SizeMiB: to.Source.SizeMiB}, to.Source.Name})
	}
	if !provided {
		return nil, awaitHost(t.vm)
	}
	return disks, nil
}

func awaitHost(vm *atlas.VM) error {
	w := waitError{message: "waiting for the host to provide the disks"}
	// With that reason, the VM's message quotes this one.
	if ready := atlas.ReadyCondition(vm.Status.Readiness); ready.Reason != atlas.ReasonRestoring && ready.Status == meta.ConditionFalse {
		w.message += ": " + ready.Message
		w.queued = vm.Status.Progress != nil // a volume that keeps its data is moving
	}
	return w
}

func (r *run) create(ctx context.Context, spec metalv1.RestoreSpec) (staged *metalv1.Restore, err error) {
	err = r.call(ctx, func(ctx context.Context) (err error) {
		staged, err = r.client.CreateRestore(ctx, r.seen.ID, metalID(r.restore), spec)
		return err
	})
	return staged, err
}

// commit checks a last time that the data may be overwritten, records that it is about to be, and tells the host.
func (r *run) commit(ctx context.Context) error {
	err := r.update(ctx, func(tx store.Tx, restore *atlas.Restore) error {
		if _, err := check(tx, restore, r.cfg.Guard); err != nil {
			return err
		}
		switch lost, err := losses(tx, restore); {
		case err != nil:
			return err
		case len(lost) > 0 && !restore.Spec.Overwrite:
			return rest.Conflict("%s has turned out to have data; to replace it, restore with spec.overwrite", lost[0].DisplayObject())
		}
		vm, err := atlas.VMs.Get(tx, r.vm.Name)
		if err != nil {
			return err
		}
		if r.seen.ManifestSequence > vm.Status.Manifest.Sequence {
			return waitf("waiting to compare the VM with its host")
		}
		if restore.Status.State == atlasv1.RestoreReplacing {
			return nil
		}
		setState(restore, atlasv1.RestoreReplacing, fmt.Sprintf("host %s is replacing the disks", vm.Status.Host))
		restore.Status.Progress = nil
		markRestoring(vm, restore)
		return atlas.VMs.Update(tx, vm)
	})
	if err != nil {
		return err
	}
	return r.call(ctx, func(ctx context.Context) error {
		_, err := r.client.CommitRestore(ctx, r.seen.ID, metalID(r.restore))
		return err
	})
}
