package volume

import (
	"context"
	"errors"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/vm"
)

// progressInterval is how often a copy stores its progress, and so notices that it was canceled.
const progressInterval = time.Second

// takesSpace reports whether a volume has, or is about to have, its data on this host.
func takesSpace(v vm.Volume) bool {
	return v.StoragePool == "" || (v.State == metalv1.VolumeCopying && v.TargetStoragePool == "")
}

func sharedDisk(r *vm.VolumeRecord, pool string) vm.SharedDisk {
	return vm.SharedVolume(r.Name, pool, r.Spec.SizeMiB)
}

// startCopy has Reconcile copy a detached volume to the pool in change, or cancel its copy. The caller must hold m.mu.
func (m *Manager) startCopy(ctx context.Context, id string, change metalv1.VolumeUpdate) error {
	target := *change.StoragePool
	at := field.NewPath("storage_pool")
	errs := vm.ValidateStoragePool(target, at)
	if change.SizeMiB != 0 || change.Manifest != "" {
		errs = append(errs, field.Forbidden(at, "excludes the other fields"))
	}
	if len(errs) > 0 {
		return &vm.InvalidError{Errors: errs}
	}
	r, err := m.load(ctx, id)
	if err != nil {
		return err
	}
	if target == "" && !takesSpace(r.Spec) {
		if err := m.Files.Reserve(ctx, id, r.Spec.SizeMiB<<20); err != nil {
			return err
		}
	}
	// Moving a volume to a shared pool is a remedy for a full disk.
	err = m.update(headroom.Allow(ctx), id, func(_ store.Tx, r *vm.VolumeRecord) error { return setTarget(r, target) })
	if err != nil && !takesSpace(r.Spec) {
		return errors.Join(err, m.matchRecord(ctx, id))
	}
	return err
}

func setTarget(r *vm.VolumeRecord, target string) error {
	s := &r.Spec
	switch copying := s.State == metalv1.VolumeCopying; {
	case copying && target != s.StoragePool && target != s.TargetStoragePool:
		return conflictf("volume %s is being copied to another storage pool; wait for that, or cancel it", r.Name)
	case copying:
		// Even a canceled copy keeps its state until it no longer has the volume open.
	case s.State != metalv1.VolumeReady:
		return conflictf("volume %s is %s, not ready", r.Name, s.State)
	case target == s.StoragePool:
		return nil
	}
	s.State = metalv1.VolumeCopying
	s.TargetStoragePool = target
	return checkDetached(r)
}

// copyToPool copies a volume to its target pool, unless that was canceled, and makes it ready.
func (m *Manager) copyToPool(ctx context.Context, r *vm.VolumeRecord) error {
	id := r.Name
	source, target := r.Spec.StoragePool, r.Spec.TargetStoragePool
	var err error
	switch {
	case target == source: // canceled
	case source == "":
		err = m.Shared.Replace(ctx, sharedDisk(r, target), m.metered(ctx, r, m.Files.Extents(ctx, id, r.Spec.SizeMiB)))
	case target == "":
		err = m.Files.Replace(ctx, id, r.Spec.SizeMiB, m.metered(ctx, r, m.Shared.Extents(ctx, sharedDisk(r, source), 0)))
	default:
		err = m.Shared.Replace(ctx, sharedDisk(r, target), m.metered(ctx, r, m.Shared.Extents(ctx, sharedDisk(r, source), 0)))
	}
	if err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	err = m.updateTransfer(headroom.Allow(ctx), r, func(r *vm.VolumeRecord) {
		r.Spec = vm.Volume{State: metalv1.VolumeReady, SizeMiB: r.Spec.SizeMiB, Manifest: r.Spec.Manifest, StoragePool: target}
		r.Status = vm.VolumeTransfer{}
	})
	if err != nil {
		return err
	}
	return m.matchRecord(ctx, id)
}

// metered stores the progress of reading extents. It ends with errCanceled once the copy is no longer wanted.
func (m *Manager) metered(ctx context.Context, r *vm.VolumeRecord, extents extent.Seq) extent.Seq {
	return extent.Observe(extents, progressInterval, func(offset int64) error {
		progress := metalv1.VolumeProgress{Bytes: offset, TotalBytes: r.Spec.SizeMiB << 20}
		err := m.updateTransfer(ctx, r, func(r *vm.VolumeRecord) { r.Status = vm.VolumeTransfer{Progress: progress} })
		if errors.Is(err, store.ErrFull) {
			return nil // the copy may be about to free the space
		}
		return err
	})
}
