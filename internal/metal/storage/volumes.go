package storage

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// VolumesDir holds the volumes, relative to the base directory. It is within vms, which may be a mount point,
// because volumes share the capacity of that file system. No VM can have its name.
const VolumesDir = "vms/_volumes"

// Volumes stores each volume as qcow2 layers without a base image. It implements [vm.Volumes]. Its callers must
// pass valid IDs, and serialize the changes to each volume.
type Volumes struct {
	BaseDir string
	// GID is the group of all VM processes.
	GID  int
	Pool *Pool
}

// VolumeKey returns the [Pool] key of a volume.
func VolumeKey(id string) string { return "volume/" + id }

// Dir returns the directory of all volumes.
func (v Volumes) Dir() string { return filepath.Join(v.BaseDir, VolumesDir) }

func (v Volumes) disk(id string) disk {
	return disk{dir: v.Dir(), volume: id, sealedKey: "sealed/" + VolumeKey(id)}
}

// IsVolumeFile reports whether name is that of a layer of a volume.
func IsVolumeFile(id, name string) bool {
	_, ok := disk{volume: id}.layerNumber(name)
	return ok
}

// Paths returns the paths of a volume's layers, with the top last. Its errors are those of Check.
func (v Volumes) Paths(id string, sizeMiB int64) ([]string, error) {
	c, err := v.read(id, sizeMiB)
	return c.paths(), err
}

// UsedBytes returns the disk usage of a volume, or 0 if that is unknown.
func (v Volumes) UsedBytes(id string) int64 {
	numbers, _ := v.disk(id).numbers()
	return v.disk(id).allocated(numbers)
}

// Account is like Reserve without the capacity check, and also covers the volume's sealed layers.
func (v Volumes) Account(id string, bytes int64) {
	v.Pool.Set(VolumeKey(id), bytes)
	v.disk(id).account(v.Pool)
}

// Reserve sets the space that a volume may use. It returns vm.ErrInsufficientCapacity if that does not fit.
func (v Volumes) Reserve(ctx context.Context, id string, bytes int64) error {
	if err := fsutil.EnsureDir(v.Dir(), 0o710, v.GID); err != nil {
		return fmt.Errorf("create the volumes directory: %w", err)
	}
	err := v.Pool.Reserve(ctx, VolumeKey(id), bytes)
	if errors.Is(err, vm.ErrInsufficientCapacity) {
		return &vm.RejectedError{Err: vm.ErrInsufficientCapacity, Message: fmt.Sprintf("volume %s: %v", id, err)}
	}
	return err
}

// CheckSpace returns vm.ErrInsufficientCapacity if the file of a reserved volume cannot grow to bytes, because
// something without a reservation has taken the space.
func (v Volumes) CheckSpace(id string, bytes int64) error {
	free, err := freeBytes(v.Dir())
	if err != nil {
		return err
	}
	missing := bytes - v.UsedBytes(id) - free
	if missing > 0 {
		return fmt.Errorf("%w: the file system is too full for volume %s by %d MiB", vm.ErrInsufficientCapacity, id, mib(missing))
	}
	return nil
}

// Create atomically creates an empty file for a reserved volume without data.
func (v Volumes) Create(id string, sizeMiB int64) error {
	if err := createLayer(v.disk(id).path(0), qcow2.User{GID: v.GID}, sizeMiB<<20, "", ""); err != nil {
		return fmt.Errorf("create volume %s: %w", id, err)
	}
	return nil
}

// toolUser reads and writes detached volumes. No VM has slot 0.
func (v Volumes) toolUser() qcow2.User { return qcow2.User{UID: v.GID, GID: v.GID} }

// Extents yields the content of a detached volume without its holes. Its errors include those of Check.
func (v Volumes) Extents(ctx context.Context, id string, sizeMiB int64) extent.Seq {
	return func(yield func(extent.Extent, error) bool) {
		c, err := v.read(id, sizeMiB)
		if err == nil {
			err = v.setOwner(id, v.toolUser().UID)
		}
		if err != nil {
			yield(extent.Extent{}, err)
			return
		}
		qcow2.Extents(ctx, v.toolUser(), c.topPath(), sizeMiB<<20)(yield)
	}
}

// Replace durably makes extents the content of a reserved volume. An interruption leaves it incomplete.
func (v Volumes) Replace(ctx context.Context, id string, sizeMiB int64, extents extent.Seq) error {
	if err := removeAll(v.Dir(), id+".*"); err != nil {
		return fmt.Errorf("remove an incomplete copy of volume %s: %w", id, err)
	}
	// Something without a reservation may have taken the space, and a full file system would pause guests.
	if err := v.CheckSpace(id, sizeMiB<<20); err != nil {
		return err
	}
	path := v.disk(id).path(0)
	if err := createLayer(path, v.toolUser(), sizeMiB<<20, "", ""); err != nil {
		return fmt.Errorf("create volume %s: %w", id, err)
	}
	if err := qcow2.Write(ctx, v.toolUser(), path, extents); err != nil {
		return fmt.Errorf("write volume %s: %w", id, err)
	}
	return v.setOwner(id, 0)
}

// Check returns vm.ErrVolumeUnusable unless the volume refers to no files but its own, and has at most the given
// size. Its headers are untrusted, because an earlier guest may have compromised QEMU.
func (v Volumes) Check(id string, sizeMiB int64) error {
	_, err := v.read(id, sizeMiB)
	return err
}

func (v Volumes) read(id string, sizeMiB int64) (chain, error) {
	c, err := v.disk(id).read()
	if errors.Is(err, os.ErrNotExist) {
		c, err = v.disk(id).read() // a merge or a restore may just have removed a layer
	}
	switch {
	case errors.Is(err, vm.ErrNotFound):
		return chain{}, unusable(id, "is missing on this host")
	case err != nil:
		return chain{}, unusable(id, "cannot be read: "+err.Error())
	}
	return c, checkVolume(c, sizeMiB)
}

func checkVolume(c chain, sizeMiB int64) error {
	for i, l := range c.layers {
		header := l.header
		if header.Bytes > sizeMiB<<20 {
			return unusable(c.volume, fmt.Sprintf("has %d MiB instead of %d", mib(header.Bytes), sizeMiB))
		}
		if i < len(c.layers)-1 && header.BackingFormat == string(image.QCOW2) {
			header.Backing = "" // it is the next layer
		}
		if problem, ok := header.Standalone(l.length); !ok {
			return unusable(c.volume, problem)
		}
	}
	return nil
}

func unusable(id, problem string) error {
	return &vm.RejectedError{Err: vm.ErrVolumeUnusable, Message: fmt.Sprintf("the file of volume %s %s", id, problem)}
}

// HasData reports whether the volume has a file that may ever have been written to.
func (v Volumes) HasData(id string) bool {
	c, err := v.disk(id).read()
	if err != nil {
		return !errors.Is(err, vm.ErrNotFound)
	}
	return c.top().number > 0 || !c.top().header.Empty(c.top().length)
}

// IDs returns the IDs of the volumes that have a file, even an incomplete one.
func (v Volumes) IDs() (ids []string, err error) {
	paths, err := fspath.Glob(v.Dir(), "*")
	if err != nil {
		return nil, fmt.Errorf("list volumes: %w", err)
	}
	for _, path := range paths {
		id, _, _ := strings.Cut(filepath.Base(path), ".")
		if idPattern.MatchString(id) {
			ids = append(ids, id)
		}
	}
	return ids, nil
}

// Grant implements [vm.Volumes].
func (v Volumes) Grant(a vm.Attachment, uid int) (vm.VolumeDevice, error) {
	c, err := v.read(a.ID, a.SizeMiB)
	if err != nil {
		return vm.VolumeDevice{}, err
	}
	return vm.VolumeDevice{Attachment: a, Path: c.topPath()}, v.setOwner(a.ID, uid)
}

// Revoke implements [vm.Volumes]. It also deletes the layers that only the VM's restore points had.
func (v Volumes) Revoke(id string) error {
	if c, err := v.read(id, metalv1.MaxDiskMiB); err == nil {
		if err := (tree{c}).prune(v.Pool); err != nil {
			return fmt.Errorf("prune volume %s: %w", id, err)
		}
	}
	return v.setOwner(id, 0)
}

func (v Volumes) setOwner(id string, uid int) error {
	numbers, err := v.disk(id).numbers()
	for _, n := range numbers {
		err = errors.Join(err, setOwner(v.disk(id).path(n), qcow2.User{UID: uid, GID: v.GID}))
	}
	if err != nil {
		return fmt.Errorf("set the owner of volume %s: %w", id, err)
	}
	return nil
}

// Remove implements [vm.Volumes].
func (v Volumes) Remove(id string) error {
	if err := removeAll(v.Dir(), id+".*"); err != nil {
		return fmt.Errorf("remove volume %s: %w", id, err)
	}
	if err := fsutil.Sync(v.Dir()); err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("sync the volumes directory: %w", err)
	}
	v.Pool.Release(VolumeKey(id))
	v.Pool.Release(v.disk(id).sealedKey)
	return nil
}
