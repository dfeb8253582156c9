package vms

import (
	"cmp"
	"context"
	"errors"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/atlas/restores"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/kernel/store"
)

// origin is what a host creates a VM from: its image, or the blank disk that an installer or a restore then fills.
type origin struct {
	content  atlasv1.Content
	identity metalv1.Identity
	// wait is zero if the VM can be created.
	wait verdict
}

func originOf(r store.Reader, vm *atlas.VM) (origin, error) {
	if !atlas.AwaitsRestore(&vm.Metadata) {
		if startsBlank(vm) {
			return blankOrigin(r, vm)
		}
		image, err := resolve(r, vm.Spec.Image)
		if err != nil || image.Ready {
			return origin{content: image.Content}, err
		}
		return origin{wait: awaitImage(image)}, nil
	}
	restore, err := latestRestore(r, vm)
	if err != nil {
		return origin{}, err
	}
	if restore == nil || atlas.RestoreEnded(restore) || !restores.HasContent(restore) {
		return origin{wait: awaitRestore(restore)}, nil
	}
	return origin{content: restore.Status.Content, identity: metalv1.Identity(restore.Status.Identity)}, nil
}

func awaitImage(image images.Source) verdict {
	return verdict{reason: reasonImageNotReady, message: image.Message, stalled: image.Stalled, progress: image.Progress, pace: paceFast}
}

// resolve is like images.Resolve, but treats an image that is gone as not ready.
func resolve(r store.Reader, image string) (images.Source, error) {
	source, err := images.Resolve(r, image)
	if errors.Is(err, store.ErrNotFound) {
		return images.Source{Message: "image " + image + " no longer exists; create it again, or delete the VM"}, nil
	}
	return source, err
}

// latestRestore returns the restore that is writing the disks of vm or has left them blank, or nil.
func latestRestore(r store.Reader, vm *atlas.VM) (*atlas.Restore, error) {
	name := cmp.Or(vm.Status.Restore, vm.Annotations[atlasv1.AnnotationAwaitsRestore])
	restore, err := atlas.Lookup(r, atlas.Restores, name)
	if restore == nil || restore.Status.VirtualMachineUID != vm.UID {
		return nil, err
	}
	return restore, nil
}

// awaitRestore returns the verdict of a VM that cannot run before restore, which may be nil, has completed.
func awaitRestore(restore *atlas.Restore) verdict {
	const remedy = "the VM does not boot with empty disks; restore its backup or snapshot into it again, or delete it"
	switch {
	case restore == nil:
		return stalled(paceIdle, reasonNotRestored, "its restore did not complete; %s", remedy)
	case atlas.RestoreEnded(restore):
		return stalled(paceIdle, reasonNotRestored, "restore %s: %s; %s", restore.Name, atlas.ReadyCondition(restore.Status.Readiness).Message, remedy)
	}
	v := waiting(paceFast, reasonRestoring, "restore %s: %s", restore.Name, atlas.ReadyCondition(restore.Status.Readiness).Message)
	v.progress = restore.Status.Progress
	return v
}

// readinessWithRestore returns v, unless the VM's disks are blank or are being replaced.
func (r *run) readinessWithRestore(ctx context.Context, seen *metalv1.VM, v verdict) (verdict, error) {
	if seen.Restore != nil && seen.Restore.State == metalv1.RestoreCommitted {
		return waiting(paceFast, reasonRestoring, "host %s is replacing the disks", r.vm.Status.Host), nil
	}
	blank := atlas.AwaitsRestore(&r.vm.Metadata)
	if !blank && r.vm.Status.Restore == "" {
		return v, nil
	}
	err := r.cfg.Store.View(ctx, func(view store.Reader) error {
		restore, err := latestRestore(view, r.vm)
		if blank || (restore != nil && restore.Status.State == atlasv1.RestoreReplacing) {
			v = awaitRestore(restore)
		}
		return err
	})
	return v, err
}

// discardAbandonedRestore deletes what the host has staged for a restore that has failed, was canceled, or
// is unknown to the database. It takes space, and keeps the VM from migrating.
func (r *run) discardAbandonedRestore(ctx context.Context, seen *metalv1.VM) error {
	if seen.Restore == nil || seen.Restore.State != metalv1.RestorePreparing || r.vm.Status.Restore != "" {
		return nil
	}
	// A restore may have begun since the VM was read.
	if err := r.cfg.Store.View(ctx, r.checkUnchanged); err != nil {
		return err
	}
	if err := r.client.DeleteRestore(ctx, r.id, seen.Restore.ID); err != nil {
		return hostError{err}
	}
	return nil
}

// confirmRestore handles a restore that the host has completed although the server abandoned it, as it does if
// the host is removed after the commit.
func (r *run) confirmRestore(ctx context.Context, seen *metalv1.VM, set *volumes.Set) error {
	completed := seen.Restore != nil && seen.Restore.State == metalv1.RestoreCompleted && seen.Restore.ID == r.vm.Status.LastRestoreID
	blank := atlas.AwaitsRestore(&r.vm.Metadata) || set.Blank() != nil
	if !completed || !blank || r.vm.Status.Restore != "" {
		return nil
	}
	return r.update(ctx, restores.MarkFilled)
}
