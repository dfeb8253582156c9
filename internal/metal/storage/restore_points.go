package storage

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// Capture seals all disks of a VM at one moment, and returns a restore point with its disks and layers. The
// caller must add that to the VM's record before it releases the VM's lock, or the layers are merged again.
// quiesce must call seal once. The errors are those of Seal.
func (d *Disks) Capture(ctx context.Context, r *vm.Record, quiesce func(seal func() error) error) (vm.RestorePoint, error) {
	chains, err := d.settle(ctx, r)
	if err != nil {
		return vm.RestorePoint{}, err
	}
	p := vm.RestorePoint{Layers: map[string]int{}}
	for _, c := range chains {
		if d.tooDeep(r, c) {
			return vm.RestorePoint{}, errTooDeep
		}
		p.Layers[c.name()] = c.top().number
		p.Disks = append(p.Disks, metalv1.DiskSize{Name: c.name(), SizeMiB: r.Spec.DiskSizeMiB(c.name())})
	}
	shared := vm.SharedDisks(r)
	for _, disk := range shared {
		if p.Layers[disk.Name], err = d.Shared.NextSnapshot(ctx, disk); err != nil {
			return vm.RestorePoint{}, err
		}
		p.Disks = append(p.Disks, metalv1.DiskSize{Name: disk.Name, SizeMiB: disk.Bytes >> 20})
	}
	slices.SortStableFunc(p.Disks, func(a, b metalv1.DiskSize) int { return bootDiskFirst(a.Name, b.Name) })
	err = quiesce(func() error {
		state, err := d.DeviceState(r, "")
		if err != nil {
			return err
		}
		p.HasTPMState = len(state.TPM) > 0
		if err := state.save(d.dir(r.Name), labelOf(p)); err != nil {
			return err
		}
		if len(shared) > 0 {
			return d.captureShared(ctx, r, p, chains)
		}
		return d.extend(ctx, r.Name, chains...)
	})
	return p, err
}

// checkTops returns vm.ErrVolumeUnusable if a disk has lost the layers above one of its restore points. The guest would
// otherwise run with old data, and write to that restore point.
func (d *Disks) checkTops(r *vm.Record) error {
	for _, disk := range d.disksOf(r) {
		numbers, err := disk.numbers()
		if err != nil {
			return err
		}
		for _, p := range r.Spec.RestorePoints {
			sealed, ok := p.Layers[disk.name()]
			if ok && !slices.ContainsFunc(numbers, func(n int) bool { return n > sealed }) {
				message := fmt.Sprintf("disk %s has lost its latest layer on this host; roll back or restore the virtual machine", disk.name())
				return &vm.RejectedError{Err: vm.ErrVolumeUnusable, Message: message}
			}
		}
	}
	return nil
}

// Files locates the disks of a VM at one moment.
type Files struct {
	// Disks has the boot disk first.
	Disks []DiskFile
	// Owner may read the disks.
	Owner qcow2.User
}

// DiskFile is the top layer of a chain, or a shared disk.
type DiskFile struct {
	Name, Path string
	// Bytes is the virtual size of the file. It is less than the disk's size if that has yet to grow.
	Bytes int64
	// LUN is 0 for the boot disk.
	LUN int
	// ReadShared replaces Path for a shared disk.
	ReadShared func(context.Context) extent.Seq
}

// Files returns the files of a restore point, or those of the present if restorePoint is empty. It returns
// vm.ErrConflict if there is no such restore point. The caller must hold the VM's lock, and prevent merges for as
// long as it reads the files.
func (d *Disks) Files(r *vm.Record, restorePoint string) (Files, error) {
	d.Interrupt(r.Name)
	if err := d.grantVolumes(r); err != nil {
		return Files{}, err
	}
	chains, err := d.chainsAt(r, restorePoint)
	if err != nil {
		return Files{}, err
	}
	files := Files{Owner: d.ownerOf(r)}
	for _, c := range chains {
		files.Disks = append(files.Disks, DiskFile{Name: c.name(), Path: c.topPath(), Bytes: c.bytes(), LUN: c.lun})
	}
	files.Disks = append(files.Disks, d.sharedFiles(r, restorePoint)...)
	slices.SortStableFunc(files.Disks, func(a, b DiskFile) int { return bootDiskFirst(a.Name, b.Name) })
	return files, nil
}

// exists reports whether there may be a file at path. Opening it reports any other error.
func exists(path string) bool {
	_, err := os.Stat(path)
	return !errors.Is(err, os.ErrNotExist)
}

// chainsAt returns the chains of a restore point, or those of the present if restorePoint is empty.
func (d *Disks) chainsAt(r *vm.Record, restorePoint string) (chains []chain, err error) {
	if restorePoint == "" {
		return d.chainsOf(r)
	}
	p, ok := r.Spec.RestorePoint(restorePoint)
	if !ok {
		return nil, conflictf("the virtual machine has no restore point %s", restorePoint)
	}
	for _, disk := range d.disksOf(r) {
		if n, ok := p.Layers[disk.name()]; ok {
			c, err := disk.readFrom(n)
			if err != nil {
				return nil, conflictf("disk %s of restore point %s is damaged: %v", disk.name(), p.ID, err)
			}
			chains = append(chains, c)
		}
	}
	return chains, nil
}

func conflictf(format string, args ...any) error {
	return &vm.RejectedError{Err: vm.ErrConflict, Message: fmt.Sprintf(format, args...)}
}
