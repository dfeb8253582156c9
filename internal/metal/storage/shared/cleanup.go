package shared

import (
	"context"
	"errors"
	"fmt"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	// cleanupInterval is how often namespaces are searched for what failed operations have left.
	cleanupInterval = time.Hour
	// cleanupRetry outlasts the 30 seconds for which Ceph considers an image open after its client has died.
	cleanupRetry = 35 * time.Second
)

// Cleaner returns the controller that deletes the snapshots and images which VMs no longer need. Its keys are VM IDs.
func (d *Disks) Cleaner() reconcile.Controller {
	return reconcile.Controller{
		Name: "shared-disk-cleanup", Sources: vmRecords, Reconciler: reconcile.Func(d.clean),
		Workers: 4, Resync: cleanupInterval, Timeout: 12 * time.Hour, BackoffMax: cleanupRetry,
	}
}

func needsOf(r *vm.Record, disk vm.SharedDisk) (n needs) {
	for _, p := range r.Spec.RestorePoints {
		if number, ok := p.Layers[disk.Name]; ok {
			n.snapshots = append(n.snapshots, snapshotName(number))
		}
	}
	if r.Spec.Restore.UID != "" && r.Spec.Restore.State != metalv1.RestoreCompleted {
		n.prepared = preparedImage(disk, r.Spec.Restore.UID).Image
	}
	return n
}

func (d *Disks) clean(ctx context.Context, id string) (reconcile.Result, error) {
	r, err := vm.Load(ctx, d.Store, id)
	if errors.Is(err, vm.ErrNotFound) {
		d.setCleaned(id, "")
		return reconcile.Result{}, nil
	}
	if err != nil {
		return reconcile.Result{}, fmt.Errorf("load VM: %w", err)
	}
	disks := vm.SharedDisks(r)
	if len(disks) == 0 || !r.Status.Checkpoint.HasDisk || vm.CheckMutable(r) != nil {
		return reconcile.Result{}, nil //nolint:nilerr // there is nothing to do until the record changes
	}
	// Most changes to the record do not affect what is needed.
	summary := time.Now().Truncate(cleanupInterval).String()
	for _, disk := range disks {
		summary += fmt.Sprint(disk.Namespace, needsOf(r, disk))
	}
	if d.isCleaned(id, summary) {
		return reconcile.Result{}, nil
	}
	d.setCleaned(id, "")
	var errs []error
	for _, disk := range disks {
		errs = append(errs, d.inspect(ctx, disk, func(client ceph.Client, l layout) error { return d.cleanDisk(ctx, id, disk, client, l) }))
	}
	if err := errors.Join(errs...); err != nil {
		return reconcile.Result{}, reconcile.Expected(fmt.Errorf("free the space of shared disks: %w", err))
	}
	d.setCleaned(id, summary)
	return reconcile.Result{}, nil
}

func (d *Disks) isCleaned(id, summary string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.cleaned[id] == summary
}

func (d *Disks) setCleaned(id, summary string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.cleaned, id)
	if summary != "" {
		d.cleaned[id] = summary
	}
}

// cleanDisk deletes what the VM does not need of l. It reads the VM's record after l was listed, and under the VM's
// lock, so a restore point or restore that is in l but not in the record has failed or was deleted.
func (d *Disks) cleanDisk(ctx context.Context, id string, disk vm.SharedDisk, client ceph.Client, l layout) error {
	var g garbage
	err := d.Exclusive(ctx, id, func(ctx context.Context) error {
		r, err := vm.Load(ctx, d.Store, id)
		if err != nil {
			return fmt.Errorf("load VM: %w", err)
		}
		for _, present := range vm.SharedDisks(r) {
			if present.Namespace == disk.Namespace && present.Pool == disk.Pool {
				g = l.garbage(needsOf(r, disk))
			}
		}
		return nil
	})
	if err != nil || len(g.snapshots)+len(g.clones)+len(g.images) == 0 {
		return err
	}
	if err := checkNoOtherWriter(ctx, client, l); err != nil {
		return err
	}
	// A snapshot goes first, because flattening needs space.
	errs := []error{removeAll(ctx, client, g.snapshots)}
	for _, clone := range g.clones {
		if err := client.Flatten(ctx, clone); err != nil {
			errs = append(errs, fmt.Errorf("flatten %s: %w", client.Spec(clone), err))
		}
	}
	return errors.Join(append(errs, removeAll(ctx, client, g.images))...)
}

func removeAll(ctx context.Context, client ceph.Client, refs []ceph.Ref) error {
	var errs []error
	for _, r := range refs {
		if err := client.Remove(ctx, r); err != nil {
			errs = append(errs, fmt.Errorf("remove %s: %w", client.Spec(r), err))
		}
	}
	return errors.Join(errs...)
}

// checkNoOtherWriter returns vm.ErrConflict if another machine uses the disk. This host's record may then be a stale
// copy, which lacks the latest restore points.
func checkNoOtherWriter(ctx context.Context, client ceph.Client, l layout) error {
	active, _ := l.active()
	locks, err := client.Locks(ctx, active.Ref)
	if err != nil {
		return fmt.Errorf("list the locks of %s: %w", client.Spec(active.Ref), err)
	}
	for _, lock := range locks {
		if lock.IP() != ceph.SourceAddress(client.Monitors[0]) {
			return conflictf("the machine at %s is writing to the disk", lock.IP())
		}
	}
	return nil
}
