package storage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// Hypervisor operates on the disks of running VMs.
type Hypervisor interface {
	Probe(ctx context.Context, id string) (vm.Instance, error)
	SwitchOverlay(ctx context.Context, id, path string) error
	// Flatten starts merging the layers above base into the top overlay, and reports whether the
	// merge is done. The overlay then records backing as its backing file. Flatten does not block.
	Flatten(ctx context.Context, id, base, backing string) (done bool, err error)
}

// Config configures Disks. Fields without a default are required.
type Config struct {
	// BaseDir contains the vms and images directories.
	BaseDir string
	// GID is the group of all VM processes.
	GID        int
	Pool       *Pool
	Hypervisor Hypervisor
	// Exclusive runs f while holding the VM's lock. It returns vm.ErrConflict if the VM's layers
	// must not be merged.
	Exclusive func(ctx context.Context, id string, f func(context.Context) error) error
	Logger    *slog.Logger

	// MaxDepth is the number of layers above which a chain is flattened (default 4).
	MaxDepth int
}

// Disks manages the VM disks under vms/<id>. It implements [vm.Storage]. Callers that change a disk
// must hold the VM's lock.
type Disks struct {
	Config

	mu sync.Mutex
	// offline holds the running flatten jobs of stopped VMs.
	offline map[string]*offlineJob
	running sync.WaitGroup
}

var idPattern = regexp.MustCompile(`^[a-z0-9-]{1,64}$`)

// New reserves space for the existing disks and removes incomplete layers. It must not run
// concurrently with other changes to the disks.
func New(ctx context.Context, c Config) (*Disks, error) {
	c.MaxDepth = cmp.Or(c.MaxDepth, 4)
	d := &Disks{Config: c, offline: map[string]*offlineJob{}}
	if err := os.MkdirAll(filepath.Join(c.BaseDir, "vms"), 0o711); err != nil {
		return nil, fmt.Errorf("create vms directory: %w", err)
	}
	ids, err := d.IDs(ctx)
	if err != nil {
		return nil, err
	}
	for _, id := range ids {
		if err := d.recover(id); err != nil {
			return nil, fmt.Errorf("recover disk of VM %s: %w", id, err)
		}
	}
	return d, nil
}

func (d *Disks) recover(id string) error {
	temp, err := fspath.Glob(d.dir(id), "disk.*"+tempSuffix)
	if err != nil {
		return fmt.Errorf("list incomplete layers: %w", err)
	}
	for _, path := range temp {
		if err := os.Remove(path); err != nil {
			return fmt.Errorf("discard incomplete layer: %w", err)
		}
	}
	c, err := readChain(d.dir(id))
	switch {
	case errors.Is(err, vm.ErrNotFound):
		return nil
	case err != nil:
		// One corrupt disk must not prevent startup. Lookup reports the error for its VM.
		d.Logger.Error("failed to read disk", slog.String("vm", id), slog.Any("error", err))
		return nil
	}
	d.Pool.Set(DiskKey(id), c.bytes()+c.sealedBytes())
	return c.prune()
}

// Ensure implements [vm.Storage]. Call it before each launch, and hold the VM's lock across both. It
// cancels any offline flatten job, whose lock on the disk file would keep QEMU from starting.
func (d *Disks) Ensure(ctx context.Context, id string, uid int, base image.Files, bytes int64) (vm.Disk, error) {
	if !idPattern.MatchString(id) {
		return vm.Disk{}, fmt.Errorf("invalid VM ID %q", id)
	}
	d.interrupt(id)
	c, err := readChain(d.dir(id))
	if errors.Is(err, vm.ErrNotFound) {
		return d.create(ctx, id, uid, base, bytes)
	}
	if err != nil {
		return vm.Disk{}, err
	}
	if err := d.Pool.Reserve(ctx, DiskKey(id), max(bytes, c.bytes())+c.sealedBytes()); err != nil {
		return vm.Disk{}, err
	}
	return c.disk(), d.repair(ctx, id, c)
}

func (d *Disks) create(ctx context.Context, id string, uid int, base image.Files, bytes int64) (vm.Disk, error) {
	if bytes < base.VirtualBytes {
		return vm.Disk{}, fmt.Errorf("%w: at least %d MiB is required", image.ErrTooLarge, mib(base.VirtualBytes))
	}
	backing, err := filepath.Rel(d.dir(id), base.RootFS)
	if err != nil {
		return vm.Disk{}, fmt.Errorf("locate base image: %w", err)
	}
	if err := d.Pool.Reserve(ctx, DiskKey(id), bytes); err != nil {
		return vm.Disk{}, err
	}
	if err := fsutil.EnsureDir(d.dir(id), 0o710, d.GID); err != nil {
		return vm.Disk{}, fmt.Errorf("create VM directory: %w", err)
	}
	if err := d.addLayer(id, 0, qcow2.User{UID: uid, GID: d.GID}, bytes, backing, base.Format); err != nil {
		return vm.Disk{}, err
	}
	return d.Lookup(ctx, id)
}

// addLayer atomically creates layer n.
func (d *Disks) addLayer(id string, n int, owner qcow2.User, bytes int64, backing string, format image.Format) error {
	path := filepath.Join(d.dir(id), layerName(n))
	temp := path + tempSuffix
	if err := fsutil.Remove(temp); err != nil {
		return fmt.Errorf("remove incomplete disk layer %d: %w", n, err)
	}
	err := qcow2.Create(temp, bytes, backing, format, func(f *os.File) error { return fsutil.Chown(f, owner.UID, owner.GID) })
	if err == nil {
		err = os.Rename(temp, path)
	}
	if fsutil.IsFull(err) {
		return fmt.Errorf("%w: host file system is full", vm.ErrInsufficientCapacity)
	}
	if err != nil {
		return fmt.Errorf("create disk layer %d: %w", n, fsutil.StripPath(err))
	}
	if err := fsutil.Sync(d.dir(id)); err != nil {
		return fmt.Errorf("sync VM directory: %w", err)
	}
	return nil
}

// Lookup implements [vm.Storage].
func (d *Disks) Lookup(_ context.Context, id string) (vm.Disk, error) {
	c, err := readChain(d.dir(id))
	if err != nil {
		return vm.Disk{}, err
	}
	return c.disk(), nil
}

// Grow implements [vm.Storage].
func (d *Disks) Grow(ctx context.Context, id string, bytes int64) (vm.Disk, error) {
	d.interrupt(id)
	c, err := readChain(d.dir(id))
	if err != nil {
		return vm.Disk{}, err
	}
	if bytes > c.bytes() {
		if err := d.Pool.Reserve(ctx, DiskKey(id), bytes+c.sealedBytes()); err != nil {
			return vm.Disk{}, err
		}
		if err := qcow2.Resize(ctx, c.top().owner, c.path(c.top().number), bytes); err != nil {
			return vm.Disk{}, err
		}
		return d.Lookup(ctx, id)
	}
	return c.disk(), nil
}

// Remove implements [vm.Storage]. It deletes the VM's whole directory. Snapshots have their own
// hard links to the layers.
func (d *Disks) Remove(_ context.Context, id string) error {
	if !idPattern.MatchString(id) {
		return fmt.Errorf("invalid VM ID %q", id)
	}
	d.interrupt(id)
	if err := os.RemoveAll(d.dir(id)); err != nil {
		return fmt.Errorf("remove VM directory: %w", fsutil.StripPath(err))
	}
	if err := fsutil.Sync(filepath.Dir(d.dir(id))); err != nil {
		return fmt.Errorf("sync vms directory: %w", err)
	}
	d.Pool.Release(DiskKey(id))
	return nil
}

// IDs implements [vm.Storage]. It lists every VM that has a directory.
func (d *Disks) IDs(context.Context) ([]string, error) {
	entries, err := os.ReadDir(filepath.Join(d.BaseDir, "vms"))
	if err != nil {
		return nil, fmt.Errorf("read vms directory: %w", fsutil.StripPath(err))
	}
	var ids []string
	for _, e := range entries {
		if e.IsDir() && idPattern.MatchString(e.Name()) {
			ids = append(ids, e.Name())
		}
	}
	return ids, nil
}

func (d *Disks) dir(id string) string { return filepath.Join(d.BaseDir, "vms", id) }

// DiskKey returns the [Pool] key of a VM's disk.
func DiskKey(id string) string { return diskPrefix + id }

const diskPrefix = "disk/"

// imageName matches the path of a base image, relative to a VM's directory.
var imageName = regexp.MustCompile(`^\.\./\.\./images/[0-9a-f]{64}/rootfs$`)

// imagePath returns the absolute path and the backing file name of a chain's base image.
func (d *Disks) imagePath(c chain) (path, name string, err error) {
	name, _ = c.image()
	if !imageName.MatchString(name) {
		return "", "", errors.New("disk's backing file is not an image on this host")
	}
	return filepath.Join(d.BaseDir, strings.TrimPrefix(name, "../../")), name, nil
}
