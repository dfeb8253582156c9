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

// hardDepthFactor times Config.MaxDepth is the hard limit on layers without a restore point. Each one slows down reads.
const hardDepthFactor = 4

// ErrFull means that the file system has no room for a new file. It wraps vm.ErrInsufficientCapacity.
var ErrFull error = &vm.RejectedError{Err: vm.ErrInsufficientCapacity, Message: "the host file system is full; free space or inodes on the host"}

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
		if err := os.Link(c.path(l.number), filepath.Join(dir, c.layerName(l.number))); err != nil {
			return Sealed{}, fmt.Errorf("link disk layer %d: %w", l.number, fsutil.StripPath(err))
		}
	}
	if err := fsutil.Sync(dir); err != nil {
		return Sealed{}, fmt.Errorf("sync snapshot directory: %w", err)
	}
	base, err := d.imagePath(c)
	if err != nil {
		return Sealed{}, err
	}
	if _, err := os.Stat(base); base != "" && err != nil {
		return Sealed{}, fmt.Errorf("stat base image: %w", fsutil.StripPath(err))
	}
	return Sealed{Path: filepath.Join(dir, c.layerName(c.top().number)), Owner: c.top().owner}, nil
}

// seal redirects the writes to the boot disk to a new overlay, and returns the chain below it.
func (d *Disks) seal(ctx context.Context, id string) (chain, error) {
	r, err := d.Load(ctx, id)
	if err != nil {
		return chain{}, err
	}
	if r.Spec.Restoring() {
		return chain{}, r.Spec.CheckNoRestore()
	}
	c, err := d.readForWriting(ctx, id)
	if err != nil {
		return chain{}, err
	}
	if err := d.repair(ctx, id, c); err != nil {
		return chain{}, err
	}
	if d.tooDeep(r, c) {
		return chain{}, errTooDeep
	}
	return c, d.extend(ctx, id, c)
}

func (d *Disks) tooDeep(r *vm.Record, c chain) bool {
	return len(c.layers) >= hardDepthFactor*d.MaxDepth+len(r.Spec.RestorePoints)
}

// settle returns the chains of all disks of a VM, once nothing writes to any layer but their tops.
func (d *Disks) settle(ctx context.Context, r *vm.Record) ([]chain, error) {
	if err := d.stopMerging(ctx, r.Name); err != nil {
		return nil, err
	}
	chains, err := d.chainsOf(r)
	if err != nil {
		return nil, err
	}
	return chains, d.repair(ctx, r.Name, chains...)
}

// extend adds an overlay to each chain, then switches a running VM to all of them at once. If the daemon crashes
// in between, the VM keeps writing below empty overlays, which does not affect the contents of its disks.
func (d *Disks) extend(ctx context.Context, id string, chains ...chain) error {
	defer func() {
		for _, c := range chains {
			c.account(d.Pool)
		}
	}()
	overlays := map[int]string{}
	undo := func(cause error) error {
		for _, path := range overlays {
			cause = errors.Join(cause, fsutil.Remove(path), fsutil.Sync(filepath.Dir(path)))
		}
		return cause
	}
	for _, c := range chains {
		overlays[c.lun] = c.path(c.top().number + 1)
		if err := d.addOverlay(ctx, c, c.bytes()); err != nil {
			return undo(err)
		}
	}
	err := d.Hypervisor.SwitchOverlays(ctx, id, overlays)
	if errors.Is(err, vm.ErrNotSwitched) {
		return undo(err)
	}
	return err
}

// addOverlay creates the next layer of a chain. The guest can fill that too, so the data below needs its own space.
func (d *Disks) addOverlay(ctx context.Context, c chain, bytes int64) error {
	err := d.Pool.Reserve(ctx, c.sealedKey, c.allocated(c.all))
	if errors.Is(err, vm.ErrInsufficientCapacity) {
		return &vm.RejectedError{Err: vm.ErrInsufficientCapacity, Message: fmt.Sprintf("keep the present data of a disk on the host: %v; free space there", err)}
	}
	if err != nil {
		return err
	}
	top := c.top()
	return createLayer(c.path(top.number+1), top.owner, bytes, c.layerName(top.number), image.QCOW2)
}

// repair completes an overlay switch that a crash interrupted.
func (d *Disks) repair(ctx context.Context, id string, chains ...chain) error {
	tops := map[int]string{}
	for _, c := range chains {
		if len(c.layers) > 1 {
			tops[c.lun] = c.topPath()
		}
	}
	if len(tops) == 0 {
		return nil
	}
	return d.Hypervisor.SwitchOverlays(ctx, id, tops)
}
