package storage

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"time"

	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// The intervals between checks of all disks, without and with a merge in progress.
const (
	idleInterval  = 30 * time.Second
	mergeInterval = 2 * time.Second
)

// offlineJob merges layers that no process has open. It is safe to cancel at any time.
type offlineJob struct {
	cancel context.CancelFunc
	done   chan struct{}
}

// Run calls Flatten periodically until ctx is done.
func (d *Disks) Run(ctx context.Context) error {
	defer d.running.Wait()
	for {
		interval := idleInterval
		if d.Flatten(ctx) {
			interval = mergeInterval
		}
		select {
		case <-time.After(interval):
		case <-d.wake:
		case <-ctx.Done():
			return nil
		}
	}
}

// Wake makes Run check the disks now.
func (d *Disks) Wake() {
	select {
	case d.wake <- struct{}{}:
	default:
	}
}

// Flatten deletes the layers that nothing needs, and advances one merge for each VM. It reports whether a
// running VM has a merge in progress.
func (d *Disks) Flatten(ctx context.Context) (busy bool) {
	ids, err := d.IDs(ctx)
	if err != nil {
		d.Logger.Error("failed to list disks", slog.Any("error", err))
		return false
	}
	for _, id := range ids {
		_, merging := d.mergeStateOf(id)
		if p, err := d.plan(ctx, id); err != nil || (p.empty() && !merging) {
			continue
		}
		err = d.Exclusive(ctx, id, func(context.Context) error {
			live, err := d.flatten(ctx, id) // an offline job outlives the lock
			busy = busy || live
			return err
		})
		if err != nil && ctx.Err() == nil && !errors.Is(err, vm.ErrConflict) {
			d.Logger.Warn("failed to flatten disk", slog.String("vm", id), slog.Any("error", err))
		}
	}
	return busy
}

// plan is the work that the disks of a VM need.
type plan struct {
	record *vm.Record
	// prunable has the disks with unused layers.
	prunable []tree
	merges   []merge
}

func (p plan) empty() bool { return len(p.prunable) == 0 && len(p.merges) == 0 }

func (d *Disks) plan(ctx context.Context, id string) (plan, error) {
	r, err := d.Load(ctx, id)
	if err != nil {
		return plan{}, err
	}
	p := plan{record: r}
	if r.Spec.Restoring() || r.Spec.CheckNoDiskMove() != nil {
		return p, nil //nolint:nilerr // there is nothing to do until the record changes
	}
	for _, disk := range d.disksOf(r) {
		if slices.ContainsFunc(r.Status.PendingVolumes(r.Spec), func(a vm.Attachment) bool { return a.ID == disk.volume }) {
			continue // the process may not have it open
		}
		t, err := disk.readTree(r.Spec.RestorePoints)
		if err != nil {
			continue // a damaged disk is left as it is, and whatever uses it reports the error
		}
		if len(t.unused()) > 0 {
			p.prunable = append(p.prunable, t)
		}
		for _, m := range t.merges() {
			// A merge copies most of a disk. Every migration and upload adds a layer to the boot disk, so those
			// accumulate first.
			released := m.layers[len(m.layers)-1].number < r.Spec.ReleasedLayers
			if m.volume != "" || released || len(m.layers) > d.MaxDepth {
				p.merges = append(p.merges, m)
			}
		}
	}
	return p, nil
}

// flatten takes the next step for one VM, and reports whether its process is merging layers.
func (d *Disks) flatten(ctx context.Context, id string) (live bool, _ error) {
	if d.isOffline(id) {
		return false, nil // a merge may look complete before qemu-img has closed its layer
	}
	p, err := d.plan(ctx, id)
	if err != nil {
		return false, err
	}
	if err := d.prune(ctx, p); err != nil {
		return false, err
	}
	if len(p.merges) == 0 {
		return false, d.endMerge(ctx, id)
	}
	instance, err := d.Hypervisor.Probe(ctx, id)
	if err != nil {
		return false, fmt.Errorf("probe the process: %w", err)
	}
	m, err := d.admitMerge(ctx, id, p.merges)
	if err != nil {
		return false, err
	}
	if instance.State == vm.Absent || !m.present {
		return false, d.startOffline(ctx, p.record, m)
	}
	err = d.mergeLive(ctx, id, m)
	return err == nil, err
}

func (d *Disks) prune(ctx context.Context, p plan) error {
	if len(p.prunable) == 0 {
		return nil
	}
	if err := d.stopMerging(ctx, p.record.Name); err != nil {
		return err
	}
	for _, t := range p.prunable {
		if err := t.prune(d.Pool); err != nil {
			return err
		}
	}
	return d.pruneState(p.record)
}

func (d *Disks) mergeLive(ctx context.Context, id string, m merge) error {
	present, err := m.read()
	if err != nil {
		return err
	}
	if err := d.repair(ctx, id, present); err != nil {
		return err
	}
	backing, _ := m.image()
	base := ""
	if backing != "" {
		base = filepath.Join(m.dir, backing)
	}
	return d.Hypervisor.Flatten(ctx, id, m.topPath(), base, backing)
}

func (d *Disks) startOffline(ctx context.Context, r *vm.Record, m merge) error {
	id := r.Name
	// A merge in the process would keep qemu-img from reading its layers.
	if err := d.Hypervisor.EndFlatten(ctx, id); err != nil {
		return fmt.Errorf("end the previous merge: %w", err)
	}
	if err := d.grantVolumes(r); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	job := &offlineJob{cancel: cancel, done: make(chan struct{})}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.offline[id] = job
	d.running.Go(func() {
		defer cancel()
		backing, format := m.image()
		err := qcow2.Rebase(ctx, d.ownerOf(r), m.topPath(), backing, format)
		d.mu.Lock()
		delete(d.offline, id)
		d.mu.Unlock()
		close(job.done)
		switch {
		case err == nil:
			d.Wake()
		case ctx.Err() == nil:
			d.Logger.Warn("failed to flatten disk", slog.String("vm", id), slog.Any("error", err))
		}
	})
	return nil
}

// isOffline reports whether an offline job is running on one of the VM's disks.
func (d *Disks) isOffline(id string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.offline[id] != nil
}

// Interrupt implements [vm.Storage].
func (d *Disks) Interrupt(id string) {
	d.mu.Lock()
	job := d.offline[id]
	d.mu.Unlock()
	if job != nil {
		job.cancel()
		<-job.done
	}
}

// stopMerging returns once nothing writes to the VM's sealed layers, or has an unused one open.
func (d *Disks) stopMerging(ctx context.Context, id string) error {
	d.Interrupt(id)
	if err := d.Hypervisor.EndFlatten(ctx, id); err != nil {
		return fmt.Errorf("end the merge: %w", err)
	}
	return nil
}
