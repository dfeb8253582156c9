package restores

import (
	"fmt"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/store"
)

func isRollback(restore *atlas.Restore) bool {
	return restore.Spec.Snapshot != "" && !restore.Status.Clone
}

// metalID returns the ID of a restore on the host. No annotation can make it that of an earlier one.
func metalID(restore *atlas.Restore) string {
	return atlas.MetalID(&store.Metadata{Name: restore.Name, UID: restore.UID})
}

// HasContent reports whether a host can create a blank VM from status.content.
func HasContent(restore *atlas.Restore) bool {
	_, complete := restore.Status.Content.Files[atlasv1.FileRootFS]
	return complete
}

func setState(restore *atlas.Restore, state atlasv1.RestoreState, message string) {
	s := &restore.Status
	if state != s.State {
		s.AdvancedAt = time.Now().UTC()
	}
	s.State = state
	task.SetState(&s.Readiness, state == atlasv1.RestoreCompleted, state == atlasv1.RestoreFailed, string(state), message)
}

// markBlank keeps vm from booting until restore has completed.
func markBlank(vm *atlas.VM, restore *atlas.Restore) {
	vm.Annotations = labels.Merge(vm.Annotations, labels.Set{atlasv1.AnnotationAwaitsRestore: restore.Name})
	vm.Status.Restore = restore.Name
	markRestoring(vm, restore)
}

func markRestoring(vm *atlas.VM, restore *atlas.Restore) {
	atlas.SetCondition(&vm.Status.Readiness, meta.ConditionReady, false, atlas.ReasonRestoring, "waiting for restore "+restore.Name)
	atlas.RemoveCondition(&vm.Status.Readiness, meta.ConditionStalled)
}

// lock keeps the VM of a new restore, if it exists, from migrating and from detaching volumes.
func lock(tx store.Tx, restore *atlas.Restore) error {
	vm, err := vmWithUID(tx, restore.Status.VirtualMachineUID)
	if vm == nil {
		return err
	}
	vm.Status.Restore = restore.Name
	if atlas.AwaitsRestore(&vm.Metadata) {
		markBlank(vm, restore)
	}
	return atlas.VMs.Update(tx, vm)
}

// finish ends a restore, and releases its VM. The caller stores the restore.
func (r *run) finish(tx store.Tx, restore *atlas.Restore, state atlasv1.RestoreState, message string) error {
	mayHaveCommitted := restore.Status.Outdated || (restore.Status.State == atlasv1.RestoreReplacing && r.hostState() == "")
	setState(restore, state, message)
	restore.Status.Progress = nil
	restore.Status.FinishedAt = time.Now().UTC()
	atlas.RemoveFinalizer(&restore.Metadata)
	vm, err := vmWithUID(tx, restore.Status.VirtualMachineUID)
	if vm == nil || vm.Status.Restore != restore.Name {
		return err
	}
	vm.Status.Restore = ""
	vm.Status.LastRestoreID = metalID(restore)
	switch {
	case state == atlasv1.RestoreCompleted:
		if err := MarkFilled(tx, vm); err != nil {
			return err
		}
		if err := supersedeFailures(tx, restore); err != nil {
			return err
		}
	case !mayHaveCommitted && !atlas.AwaitsRestore(&vm.Metadata):
		for _, to := range restore.Status.Volumes {
			if to.Attached {
				detach(&vm.Spec, to.Name)
			}
		}
	}
	return atlas.VMs.Update(tx, vm)
}

// supersedeFailures records that the failed restores of a VM no longer need attention.
func supersedeFailures(tx store.Tx, completed *atlas.Restore) error {
	all, _, err := atlas.Restores.List(tx, store.Query{Index: atlas.ByVMUID, Value: completed.Status.VirtualMachineUID})
	if err != nil {
		return fmt.Errorf("list the restores of VM %s: %w", completed.Spec.VirtualMachine, err)
	}
	for _, earlier := range all {
		if earlier.Status.State != atlasv1.RestoreFailed {
			continue
		}
		atlas.SetCondition(&earlier.Status.Readiness, conditionSuperseded, true, conditionSuperseded, "a later restore has completed")
		if err := atlas.Restores.Update(tx, earlier); err != nil {
			return fmt.Errorf("mark restore %s as superseded: %w", earlier.Name, err)
		}
	}
	return nil
}

// MarkFilled records that the host has completed the restore in status.lastRestoreID, so that the disks which
// waited for it have their data. The caller stores vm.
func MarkFilled(tx store.Tx, vm *atlas.VM) error {
	attached, err := atlas.LookupVolumes(tx, atlas.VolumeNames(&vm.Spec))
	if err != nil {
		return err
	}
	for _, v := range attached {
		if !atlas.DerivesFrom(vm.Status.LastRestoreID, v.Annotations[atlasv1.AnnotationAwaitsRestore]) {
			continue
		}
		atlas.ClearAwaitsRestore(&v.Metadata)
		if err := atlas.Volumes.Update(tx, v); err != nil {
			return fmt.Errorf("mark volume %s as restored: %w", v.Name, err)
		}
	}
	atlas.ClearAwaitsRestore(&vm.Metadata)
	return nil
}

// MarkRestored keeps the unfinished restores in a restored database from being carried out, which could
// erase all that was written since. Call it before a server uses the database.
func MarkRestored(tx store.Tx) error {
	return markOutdated(tx, store.Query{}, func(*atlas.Restore) bool { return true })
}

// MarkOutdated is like [MarkRestored] for a VM whose host has shown that the database was out of date when
// the server started.
func MarkOutdated(tx store.Tx, vm *atlas.VM, started time.Time) error {
	return markOutdated(tx, store.Query{Index: atlas.ByVMUID, Value: vm.UID}, func(r *atlas.Restore) bool { return r.CreatedAt.Before(started) })
}

func markOutdated(tx store.Tx, q store.Query, match func(*atlas.Restore) bool) error {
	q.Kind = atlas.Restores.Kind.Name
	all, err := tx.List(q)
	if err != nil {
		return fmt.Errorf("list restores: %w", err)
	}
	for _, object := range all.Objects {
		restore, err := atlas.Restores.Decode(object)
		if err != nil || atlas.RestoreEnded(restore) || !match(restore) {
			continue // the server does not act on one that it cannot decode
		}
		restore.Status.Outdated = true
		if err := atlas.Restores.Update(tx, restore); err != nil {
			return fmt.Errorf("mark restore %s as outdated: %w", restore.Name, err)
		}
	}
	return nil
}
