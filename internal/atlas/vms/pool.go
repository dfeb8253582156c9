package vms

import (
	"cmp"
	"context"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

const reasonPoolNotReady = "StoragePoolNotReady"

// RootFS returns the digest of the file from which the boot disk of vm is created, or "" if that has to wait.
func RootFS(r store.Reader, vm *atlas.VM) (string, error) {
	source, err := originOf(r, vm)
	return source.content.Files[atlasv1.FileRootFS].SHA256, err
}

// validatePool checks the storage pool of a new VM.
func validatePool(r store.Reader, vm *atlas.VM) (field.ErrorList, error) {
	pool, err := atlas.LookupPool(r, vm.Spec.StoragePool)
	if pool.Missing {
		return field.ErrorList{field.NotFound(specPath.Child("storagePool"), resource.Truncate(pool.Name))}, nil
	}
	return nil, err
}

// awaitPool returns why no boot disk can be created in pool, or the zero verdict.
func awaitPool(pool atlas.Pool) verdict {
	if pool.Unready == "" {
		return verdict{}
	}
	return verdict{reason: reasonPoolNotReady, message: pool.Unready, stalled: pool.Missing, pace: paceFast}
}

// finishDeletion erases what a VM that no host has any more has left in shared pools, and then finalizes the VM.
func (r *run) finishDeletion(ctx context.Context) (verdict, error) {
	vm := r.vm
	var shared bool
	err := r.cfg.Store.View(ctx, func(v store.Reader) (err error) {
		shared, err = isInSharedPool(v, vm)
		return err
	})
	if err != nil {
		return verdict{}, err
	}
	copied := cmp.Or(vm.Status.TargetStoragePool, vm.Status.FormerStoragePool)
	pool := copied
	if pool == "" && shared {
		pool = vm.Spec.StoragePool
	}
	if pool == "" || !slices.Contains(vm.Finalizers, atlasv1.Finalizer) {
		return verdict{}, r.updateAndRequeue(ctx, finalize)
	}
	if meta.Protected(vm.Annotations) {
		return stalled(paceIdle, reasonDeleting, "the VM is protected; to erase its disk, remove its annotation %s; "+
			"to keep the disk in storage pool %s, remove its finalizer by force", meta.AnnotationProtected, pool), nil
	}
	if waitingFor := r.cfg.Erase(pool, metalv1.VMNamespace(r.id)); waitingFor != "" {
		return waiting(paceFast, reasonDeleting, "erasing the disk: %s", waitingFor), nil
	}
	if copied == "" {
		return verdict{}, r.updateAndRequeue(ctx, finalize)
	}
	return verdict{}, r.updateAndRequeue(ctx, func(_ store.Tx, vm *atlas.VM) error {
		vm.Status.TargetStoragePool = ""
		vm.Status.FormerStoragePool = ""
		return nil
	})
}
