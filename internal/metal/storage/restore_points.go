package storage

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// MaxVarsBytes is more than any UEFI variable store has.
const MaxVarsBytes = 2 << 20

// savedVarsPattern matches the names of the UEFI variables of restore points.
const savedVarsPattern = "vars.*.fd"

func (d *Disks) varsPath(id string) string { return filepath.Join(d.dir(id), vm.FirmwareVarsFile) }

func (d *Disks) savedVarsPath(id string, p vm.RestorePoint) string {
	return filepath.Join(d.dir(id), fmt.Sprintf("vars.%d.fd", p.Layers[metalv1.BootDiskName]))
}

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
	if err := copyVars(d.varsPath(r.Name), d.savedVarsPath(r.Name, p)); err != nil {
		return vm.RestorePoint{}, err
	}
	return p, quiesce(func() error { return d.extend(ctx, r.Name, chains...) })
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

// copyVars copies UEFI variables, if they exist.
func copyVars(from, to string) error {
	f, err := os.Open(from)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("open the UEFI variables: %w", fsutil.StripPath(err))
	}
	defer f.Close()
	err = atomicfile.WriteFunc(to, 0o600, func(w io.Writer) error {
		_, err := io.Copy(w, io.LimitReader(f, MaxVarsBytes))
		return err
	})
	if err != nil {
		return fmt.Errorf("copy the UEFI variables: %w", fsutil.StripPath(err))
	}
	return nil
}

// pruneVars deletes the UEFI variables of deleted restore points.
func (d *Disks) pruneVars(r *vm.Record) error {
	paths, err := fspath.Glob(d.dir(r.Name), savedVarsPattern)
	for _, path := range paths {
		if !slices.ContainsFunc(r.Spec.RestorePoints, func(p vm.RestorePoint) bool { return d.savedVarsPath(r.Name, p) == path }) {
			err = errors.Join(err, fsutil.Remove(path))
		}
	}
	if err != nil {
		return fmt.Errorf("remove unused UEFI variables: %w", err)
	}
	return nil
}

// Files locates the content of a VM at one moment.
type Files struct {
	// Disks has the boot disk first.
	Disks []DiskFile
	// Owner may read the disks.
	Owner qcow2.User
	// FirmwareVars is the path of the UEFI variables, if there are any.
	FirmwareVars string
}

// DiskFile is the top layer of a chain.
type DiskFile struct {
	Name, Path string
	// Bytes is the virtual size of the file. It is less than the disk's size if that has yet to grow.
	Bytes int64
	// LUN is 0 for the boot disk.
	LUN int
}

// Files returns the files of a restore point, or those of the present if restorePoint is empty. It returns
// vm.ErrConflict if there is no such restore point. The caller must hold the VM's lock, and prevent merges for as
// long as it reads the files.
func (d *Disks) Files(r *vm.Record, restorePoint string) (Files, error) {
	d.Interrupt(r.Name)
	if err := d.grantVolumes(r); err != nil {
		return Files{}, err
	}
	chains, vars, err := d.chainsAt(r, restorePoint)
	if err != nil {
		return Files{}, err
	}
	files := Files{Owner: d.ownerOf(r)}
	for _, c := range chains {
		files.Disks = append(files.Disks, DiskFile{Name: c.name(), Path: c.topPath(), Bytes: c.bytes(), LUN: c.lun})
	}
	if exists(vars) {
		files.FirmwareVars = vars
	}
	return files, nil
}

// exists reports whether there may be a file at path. Opening it reports any other error.
func exists(path string) bool {
	_, err := os.Stat(path)
	return !errors.Is(err, os.ErrNotExist)
}

// chainsAt is like Files, but the UEFI variables need not exist.
func (d *Disks) chainsAt(r *vm.Record, restorePoint string) (chains []chain, vars string, err error) {
	if restorePoint == "" {
		chains, err = d.chainsOf(r)
		return chains, d.varsPath(r.Name), err
	}
	p, ok := r.Spec.RestorePoint(restorePoint)
	if !ok {
		return nil, "", conflictf("the virtual machine has no restore point %s", restorePoint)
	}
	for _, disk := range d.disksOf(r) {
		if n, ok := p.Layers[disk.name()]; ok {
			c, err := disk.readFrom(n)
			if err != nil {
				return nil, "", conflictf("disk %s of restore point %s is damaged: %v", disk.name(), p.ID, err)
			}
			chains = append(chains, c)
		}
	}
	return chains, d.savedVarsPath(r.Name, p), nil
}

func conflictf(format string, args ...any) error {
	return &vm.RejectedError{Err: vm.ErrConflict, Message: fmt.Sprintf(format, args...)}
}
