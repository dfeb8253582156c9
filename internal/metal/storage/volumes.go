package storage

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// VolumesDir holds the volumes, relative to the base directory. It is within vms, which may be a mount point,
// because volumes share the capacity of that file system. No VM can have its name.
const VolumesDir = "vms/_volumes"

// Volumes stores each volume as one standalone qcow2 file. It implements [vm.Volumes]. Its callers must
// pass valid IDs, and serialize the changes to each volume.
type Volumes struct {
	BaseDir string
	// GID is the group of all VM processes.
	GID  int
	Pool *Pool
}

// VolumeKey returns the [Pool] key of a volume.
func VolumeKey(id string) string { return "volume/" + id }

func (v Volumes) dir() string { return filepath.Join(v.BaseDir, VolumesDir) }

// Path returns the path of a volume's file.
func (v Volumes) Path(id string) string { return filepath.Join(v.dir(), vm.VolumeFile(id)) }

// Reserve sets the space that a volume may use. It returns vm.ErrInsufficientCapacity if that does not fit.
func (v Volumes) Reserve(ctx context.Context, id string, bytes int64) error {
	if err := fsutil.EnsureDir(v.dir(), 0o710, v.GID); err != nil {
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
	var fs syscall.Statfs_t
	if err := syscall.Statfs(v.dir(), &fs); err != nil {
		return fmt.Errorf("measure free space: %w", err)
	}
	missing := bytes - fsutil.Allocated(v.Path(id)) - int64(fs.Bavail)*fs.Bsize
	if missing > 0 {
		return fmt.Errorf("%w: the file system is too full for volume %s by %d MiB", vm.ErrInsufficientCapacity, id, mib(missing))
	}
	return nil
}

// Create atomically creates an empty file for a reserved volume, replacing any that it has.
func (v Volumes) Create(id string, sizeMiB int64) error {
	temp := v.Path(id) + tempSuffix
	if err := fsutil.Remove(temp); err != nil {
		return fmt.Errorf("remove incomplete volume %s: %w", id, err)
	}
	if err := qcow2.Create(temp, sizeMiB<<20, "", "", nil); err != nil {
		return fmt.Errorf("create volume %s: %w", id, fsutil.StripPath(err))
	}
	return v.install(id, temp)
}

func (v Volumes) install(id, from string) error {
	if err := os.Rename(from, v.Path(id)); err != nil {
		return fmt.Errorf("install volume %s: %w", id, fsutil.StripPath(err))
	}
	return fsutil.Sync(v.dir())
}

// Install takes a volume from the files that a migration has staged for a VM. It can be repeated after an
// interruption. It returns vm.ErrVolumeUnusable if the volume is missing or damaged.
func (v Volumes) Install(vmID string, a vm.Attachment) error {
	err := v.install(a.ID, filepath.Join(v.BaseDir, "vms", vmID, stagingDir, vm.VolumeFile(a.ID)))
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return v.Check(a.ID, a.SizeMiB)
}

// Check returns vm.ErrVolumeUnusable unless the volume's file is standalone and has at most the given size.
// Its header is untrusted, because an earlier guest may have compromised QEMU.
func (v Volumes) Check(id string, sizeMiB int64) error {
	header, length, err := readHeader(v.Path(id))
	var problem string
	switch {
	case errors.Is(err, os.ErrNotExist):
		problem = "is missing on this host"
	case err != nil:
		problem = fmt.Sprintf("cannot be read: %v", fsutil.StripPath(err))
	case header.Bytes > sizeMiB<<20:
		problem = fmt.Sprintf("has %d MiB instead of %d", mib(header.Bytes), sizeMiB)
	default:
		problem, _ = header.Standalone(length)
	}
	if problem == "" {
		return nil
	}
	return &vm.RejectedError{Err: vm.ErrVolumeUnusable, Message: fmt.Sprintf("the file of volume %s %s", id, problem)}
}

func readHeader(path string) (header qcow2.Header, length int64, err error) {
	if header, err = qcow2.Read(path); err != nil {
		return header, 0, err
	}
	info, err := os.Stat(path) // after the header, because the file may be growing
	if err != nil {
		return header, 0, err
	}
	return header, info.Size(), nil
}

// HasData reports whether the volume has a file that may ever have been written to.
func (v Volumes) HasData(id string) bool {
	header, length, err := readHeader(v.Path(id))
	if err != nil {
		return !errors.Is(err, os.ErrNotExist)
	}
	return !header.Empty(length)
}

// IDs returns the IDs of the volumes that have a file, even an incomplete one.
func (v Volumes) IDs() (ids []string, err error) {
	paths, err := fspath.Glob(v.dir(), "*")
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
	if err := v.Check(a.ID, a.SizeMiB); err != nil {
		return vm.VolumeDevice{}, err
	}
	return vm.VolumeDevice{Attachment: a, Path: v.Path(a.ID)}, v.setOwner(a.ID, uid)
}

// Revoke implements [vm.Volumes].
func (v Volumes) Revoke(id string) error {
	if err := v.setOwner(id, 0); !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return nil
}

// setOwner durably makes uid the only user that can open the volume. The former owner could change its mode.
func (v Volumes) setOwner(id string, uid int) error {
	f, err := os.Open(v.Path(id))
	if err != nil {
		return fmt.Errorf("open volume %s: %w", id, err)
	}
	defer f.Close()
	if err := errors.Join(fsutil.Chown(f, uid, v.GID), f.Chmod(0o600), f.Sync()); err != nil {
		return fmt.Errorf("set the owner of volume %s: %w", id, err)
	}
	return nil
}

// Remove implements [vm.Volumes].
func (v Volumes) Remove(id string) error {
	if err := errors.Join(fsutil.Remove(v.Path(id)), fsutil.Remove(v.Path(id)+tempSuffix)); err != nil {
		return fmt.Errorf("remove volume %s: %w", id, err)
	}
	if err := fsutil.Sync(v.dir()); err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("sync the volumes directory: %w", err)
	}
	v.Pool.Release(VolumeKey(id))
	return nil
}
