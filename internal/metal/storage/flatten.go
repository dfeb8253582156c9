package storage

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

const flattenInterval = 30 * time.Second

// offlineJob flattens the disk of a stopped VM. It is safe to cancel at any time.
type offlineJob struct {
	cancel context.CancelFunc
	done   chan struct{}
}

// Run periodically flattens long chains until ctx is done.
func (d *Disks) Run(ctx context.Context) error {
	defer d.running.Wait()
	tick := time.NewTicker(flattenInterval)
	defer tick.Stop()
	for {
		d.Flatten(ctx)
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil
		}
	}
}

// Flatten starts flattening the chains that exceed MaxDepth and cleans up after finished merges.
func (d *Disks) Flatten(ctx context.Context) {
	ids, err := d.IDs(ctx)
	if err != nil {
		d.Logger.Error("failed to list disks", slog.Any("error", err))
		return
	}
	for _, id := range ids {
		c, err := readChain(d.dir(id))
		if err != nil {
			continue
		}
		if len(c.layers) <= d.MaxDepth && len(c.unused) == 0 {
			continue
		}
		err = d.Exclusive(ctx, id, func(inner context.Context) error {
			idle, err := d.flatten(inner, id)
			if idle != nil {
				d.startOffline(ctx, id, *idle)
			}
			return err
		})
		if err != nil && ctx.Err() == nil && !errors.Is(err, vm.ErrConflict) {
			d.Logger.Warn("failed to flatten disk", slog.String("vm", id), slog.Any("error", err))
		}
	}
}

// flatten advances the flattening of one disk. If the VM has no process, it returns the chain for
// the caller to flatten offline.
func (d *Disks) flatten(ctx context.Context, id string) (idle *chain, err error) {
	if d.isOffline(id) {
		return nil, nil // the chain may look flat before qemu-img has closed it
	}
	c, err := readChain(d.dir(id))
	if errors.Is(err, vm.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	if len(c.layers) <= d.MaxDepth {
		return nil, d.releaseUnused(id, c)
	}
	base, backing, err := d.imagePath(c)
	if err != nil {
		return nil, err
	}
	instance, err := d.Hypervisor.Probe(ctx, id)
	if err != nil {
		return nil, fmt.Errorf("probe the process: %w", err)
	}
	if instance.State == vm.Absent {
		return &c, nil
	}
	if err := d.repair(ctx, id, c); err != nil {
		return nil, err
	}
	done, err := d.Hypervisor.Flatten(ctx, id, base, backing)
	if err != nil || !done {
		return nil, err
	}
	if c, err = readChain(d.dir(id)); err != nil {
		return nil, err
	}
	if len(c.layers) > 1 {
		return nil, errors.New("hypervisor finished flattening, but the disk still has multiple layers")
	}
	return nil, d.releaseUnused(id, c)
}

// releaseUnused deletes the chain's unused layers and shrinks its reservation.
func (d *Disks) releaseUnused(id string, c chain) error {
	if err := c.prune(); err != nil {
		return err
	}
	if len(c.unused) > 0 {
		d.Pool.Set(DiskKey(id), c.bytes()+c.sealedBytes())
	}
	return nil
}

// startOffline flattens the disk of a VM that has no process.
func (d *Disks) startOffline(ctx context.Context, id string, c chain) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.offline[id] != nil {
		return
	}
	ctx, cancel := context.WithCancel(ctx)
	job := &offlineJob{cancel: cancel, done: make(chan struct{})}
	d.offline[id] = job
	d.running.Go(func() {
		backing, format := c.image()
		err := qcow2.Rebase(ctx, c.top().owner, c.path(c.top().number), backing, format)
		d.mu.Lock()
		delete(d.offline, id)
		d.mu.Unlock()
		close(job.done)
		if err == nil {
			err = d.Exclusive(ctx, id, func(context.Context) error {
				c, err := readChain(d.dir(id))
				if err != nil {
					return err
				}
				return d.releaseUnused(id, c)
			})
		}
		if err != nil && ctx.Err() == nil {
			d.Logger.Warn("failed to flatten disk", slog.String("vm", id), slog.Any("error", err))
		}
		cancel()
	})
}

// isOffline reports whether an offline flatten job is running on the VM's disk.
func (d *Disks) isOffline(id string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.offline[id] != nil
}

// interrupt cancels a disk's offline job, if any, and waits for it to exit.
func (d *Disks) interrupt(id string) {
	d.mu.Lock()
	job := d.offline[id]
	d.mu.Unlock()
	if job != nil {
		job.cancel()
		<-job.done
	}
}
