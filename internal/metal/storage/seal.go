package storage

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// Sealed is a point-in-time copy of a disk: immutable layers, hard-linked into another directory.
type Sealed struct {
	// Path is the top layer in that directory.
	Path string
	// Owner may read the files.
	Owner qcow2.User
}

// hardDepthFactor times Config.MaxDepth is the hard limit on layers. Each one slows down reads.
const hardDepthFactor = 4

var errTooDeep = &vm.RejectedError{Err: vm.ErrConflict, Message: "the disk has too many snapshot layers waiting to be merged; try again later"}

// Seal redirects the VM's writes to a new overlay and links the previous layers into dir, which
// must be two levels below BaseDir. The caller must hold the VM's lock. An interruption leaves the
// disk intact, with at most one extra layer.
//
// Seal returns vm.ErrNotFound, vm.ErrInsufficientCapacity, or vm.ErrConflict if the chain is too
// long.
func (d *Disks) Seal(ctx context.Context, id, dir string) (Sealed, error) {
	c, err := d.seal(ctx, id)
	if err != nil {
		return Sealed{}, err
	}
	for _, l := range c.layers {
		if err := os.Link(c.path(l.number), filepath.Join(dir, layerName(l.number))); err != nil {
			return Sealed{}, fmt.Errorf("link disk layer %d: %w", l.number, fsutil.StripPath(err))
		}
	}
	if err := fsutil.Sync(dir); err != nil {
		return Sealed{}, fmt.Errorf("sync snapshot directory: %w", err)
	}
	base, _, err := d.imagePath(c)
	if err != nil {
		return Sealed{}, err
	}
	if _, err := os.Stat(base); err != nil {
		return Sealed{}, fmt.Errorf("stat base image: %w", fsutil.StripPath(err))
	}
	return Sealed{Path: filepath.Join(dir, layerName(c.top().number)), Owner: c.top().owner}, nil
}

// seal redirects the VM's writes to a new overlay and returns the chain below it. If the chain is too
// long, it returns the unchanged chain together with errTooDeep.
func (d *Disks) seal(ctx context.Context, id string) (chain, error) {
	d.interrupt(id)
	c, err := readChain(d.dir(id))
	if err != nil {
		return chain{}, err
	}
	if err := d.repair(ctx, id, c); err != nil {
		return chain{}, err
	}
	if len(c.layers) >= hardDepthFactor*d.MaxDepth {
		return c, errTooDeep
	}
	return c, d.extend(ctx, id, c)
}

// extend adds an overlay to the chain, then switches a running VM to it. If the daemon crashes in
// between, the VM keeps writing below an empty overlay, which does not affect the disk's contents.
func (d *Disks) extend(ctx context.Context, id string, c chain) error {
	top := c.top()
	before := c.bytes() + c.sealedBytes()
	if err := d.Pool.Reserve(ctx, DiskKey(id), before+top.allocated); err != nil {
		return err
	}
	next := top.number + 1
	if err := d.addLayer(id, next, top.owner, c.bytes(), layerName(top.number), image.QCOW2); err != nil {
		d.Pool.Set(DiskKey(id), before)
		return err
	}
	return d.switchTo(ctx, id, c.path(next), func() error {
		d.Pool.Set(DiskKey(id), before)
		if err := os.Remove(c.path(next)); err != nil {
			return fmt.Errorf("remove unused overlay: %w", fsutil.StripPath(err))
		}
		if err := fsutil.Sync(d.dir(id)); err != nil {
			return fmt.Errorf("sync VM directory: %w", err)
		}
		return nil
	})
}

// switchTo redirects a running VM's writes to path. It calls undo only if the switch certainly
// failed.
func (d *Disks) switchTo(ctx context.Context, id, path string, undo func() error) error {
	instance, err := d.Hypervisor.Probe(ctx, id)
	if err != nil || instance.State == vm.Absent {
		return err
	}
	switchErr := d.Hypervisor.SwitchOverlay(ctx, id, path)
	if switchErr == nil {
		return nil
	}
	instance, err = d.Hypervisor.Probe(context.WithoutCancel(ctx), id)
	switch {
	case err != nil:
		return errors.Join(switchErr, err)
	case instance.State == vm.Absent || filepath.Base(instance.Disk) == filepath.Base(path):
		return nil // the VM switched, or it exited and will start from the new overlay
	}
	return fmt.Errorf("switch overlay: %w", errors.Join(switchErr, undo()))
}

// repair completes an overlay switch that a crash interrupted.
func (d *Disks) repair(ctx context.Context, id string, c chain) error {
	if len(c.layers) == 1 {
		return nil
	}
	instance, err := d.Hypervisor.Probe(ctx, id)
	if err != nil || instance.State == vm.Absent || filepath.Base(instance.Disk) == layerName(c.top().number) {
		return err
	}
	return d.Hypervisor.SwitchOverlay(ctx, id, c.path(c.top().number))
}
