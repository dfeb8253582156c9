package storage

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// A disk moves between hosts as the files of its layers. Their backing file names are relative and
// the same on every host, so they need no conversion.

// stagingDir, in the VM's directory, receives the files.
const stagingDir = "incoming"

// Export returns the paths of the files of a VM and its volumes. With seal, it first redirects writes to new
// overlays, and omits all top layers. Without, the top of the boot disk is in layers, and those of the volumes
// are in others. The caller must hold the VM's lock, and prevent flattening for as long as it uses the layers.
func (d *Disks) Export(ctx context.Context, id string, seal bool) (layers, others []string, err error) {
	r, err := d.Load(ctx, id)
	if err != nil {
		return nil, nil, err
	}
	d.Interrupt(id)
	// The state comes first, so that a retry after ErrFull adds no further layer.
	statePaths, err := d.exportState(id)
	if err != nil {
		return nil, nil, err
	}
	if seal {
		if err := d.sealForExport(ctx, r); err != nil {
			return nil, nil, err
		}
	}
	chains, err := d.chainsOf(r)
	if err != nil {
		return nil, nil, err
	}
	for _, c := range chains {
		layers = append(layers, c.paths()[:len(c.all)-1]...)
		switch {
		case seal:
		case c.volume == "":
			layers = append(layers, c.topPath())
		default:
			others = append(others, c.topPath())
		}
	}
	for _, p := range r.Spec.RestorePoints {
		layers = append(layers, d.stateCopies(id, labelOf(p))...)
	}
	return layers, append(others, statePaths...), nil
}

// sealForExport seals the boot disk, so that most of it can be sent ahead. It seals a volume only if it must,
// because that takes space and a merge afterward: the destination of a live migration puts the top of a disk
// on the highest layer that it has received, which after a restore is not the one below it.
func (d *Disks) sealForExport(ctx context.Context, r *vm.Record) error {
	chains, err := d.settle(ctx, r)
	if err != nil {
		return err
	}
	chains = slices.DeleteFunc(chains, func(c chain) bool {
		branches := len(c.all) > 1 && !c.has(c.all[len(c.all)-2])
		sendAhead := c.volume == "" && !d.tooDeep(r, c)
		return !branches && !sendAhead
	})
	if d.Pool.overcommitted(ctx) {
		// A refusal would keep no promise, and leaving frees space. extend lowers these to what is needed.
		for _, c := range chains {
			d.Pool.Set(c.sealedKey, c.allocated(c.all)+c.bytes())
		}
	}
	err = d.extend(ctx, r.Name, chains...)
	switch {
	case errors.Is(err, ErrFull) || !errors.Is(err, vm.ErrInsufficientCapacity):
		return err
	case r.Spec.Power == metalv1.PowerStopped:
		return nil // the final copy takes all layers, and no guest waits for it
	}
	return &vm.RejectedError{Err: err, Message: err.Error() + ", or stop the virtual machine before it migrates"}
}

// Stage reserves bytes for an arriving disk, and returns the directory that receives its files.
// Remove deletes that directory too.
func (d *Disks) Stage(ctx context.Context, id string, bytes int64) (dir string, err error) {
	if !idPattern.MatchString(id) {
		return "", fmt.Errorf("invalid VM ID %q", id)
	}
	if err := d.Pool.Reserve(ctx, DiskKey(id), bytes); err != nil {
		return "", err
	}
	if err := fsutil.EnsureDir(d.dir(id), 0o710, d.GID); err != nil {
		return "", fmt.Errorf("create VM directory: %w", err)
	}
	dir = filepath.Join(d.dir(id), stagingDir)
	return dir, fsutil.EnsureDir(dir, 0o700, d.GID)
}

// Install turns the staged files into the VM's boot disk and volumes. With overlay, it adds an empty top layer
// to each. It can be repeated after an interruption. It returns image.ErrIntegrity or vm.ErrVolumeUnusable if
// the layers are not those of the VM's disks.
func (d *Disks) Install(ctx context.Context, r *vm.Record, base image.Files, overlay bool) error {
	if err := d.installStaged(r); err != nil {
		return err
	}
	// The staged layers were part of this reservation.
	d.Pool.Set(DiskKey(r.Name), r.Spec.LocalDiskMiB()<<20)
	for _, disk := range d.disksOf(r) {
		disk.account(d.Pool)
		if err := d.installDisk(ctx, r, disk, base, overlay); err != nil {
			return err
		}
	}
	return nil
}

func (d *Disks) installDisk(ctx context.Context, r *vm.Record, disk disk, base image.Files, overlay bool) error {
	sizeMiB := r.Spec.DiskSizeMiB(disk.name())
	t, err := disk.readTree(r.Spec.RestorePoints)
	if overlay && disk.volume != "" && errors.Is(err, vm.ErrNotFound) {
		return d.volumes().Create(disk.volume, sizeMiB) // its only layer is mirrored
	}
	for _, c := range t {
		if disk.volume == "" {
			err = errors.Join(err, d.checkReceived(c, base, sizeMiB<<20))
		} else {
			err = errors.Join(err, checkVolume(c, sizeMiB))
		}
	}
	switch {
	case err != nil:
		return fmt.Errorf("%w: the disk from the source is unusable: %w", image.ErrIntegrity, err)
	case !overlay:
		return nil
	case disk.volume == "":
		return d.addOverlay(ctx, t[0], t[0].bytes()) // it grows to a new size after the migration
	}
	return d.addOverlay(ctx, t[0], sizeMiB<<20)
}

// installStaged moves the staged files that belong to the VM into place, and deletes the others.
func (d *Disks) installStaged(r *vm.Record) error {
	staging := filepath.Join(d.dir(r.Name), stagingDir)
	if err := d.installState(r, staging); err != nil {
		return err
	}
	entries, err := os.ReadDir(staging)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("list received files: %w", fsutil.StripPath(err))
	}
	for _, e := range entries {
		if dir, ok := d.dirOfFile(r, e.Name()); ok {
			if err := installFile(filepath.Join(staging, e.Name()), filepath.Join(dir, e.Name()), d.ownerOf(r)); err != nil {
				return fmt.Errorf("install received %s: %w", e.Name(), err)
			}
		}
	}
	if err := errors.Join(fsutil.StripPath(os.RemoveAll(staging)), fsutil.Sync(d.dir(r.Name))); err != nil {
		return fmt.Errorf("remove staging directory: %w", err)
	}
	return nil
}

func (d *Disks) dirOfFile(r *vm.Record, name string) (dir string, ok bool) {
	for _, disk := range d.disksOf(r) {
		if _, isLayer := disk.layerNumber(name); isLayer {
			return disk.dir, true
		}
	}
	return d.dir(r.Name), isStateCopy(name)
}

func installFile(from, to string, owner qcow2.User) error {
	if err := setOwner(from, owner); err != nil {
		return err
	}
	return move(from, to)
}

// checkReceived rejects a chain that would make QEMU open any file but its own layers and image.
// The headers are untrusted: they come from another host, where a guest may have compromised QEMU.
func (d *Disks) checkReceived(c chain, base image.Files, bytes int64) error {
	path, err := d.imagePath(c)
	_, format := c.image()
	otherImage := path != "" && (path != base.RootFS || format != base.Format)
	if err != nil || otherImage {
		return errors.New("it is not based on the virtual machine's image")
	}
	for i, l := range c.layers {
		h := l.header
		isBottom := i == len(c.layers)-1
		wrongBacking := !isBottom && h.BackingFormat != string(image.QCOW2)
		if h.DataFile || h.Encrypted || h.Bytes > bytes || wrongBacking {
			return fmt.Errorf("layer %d: %w", l.number, qcow2.ErrFormat)
		}
	}
	return nil
}
