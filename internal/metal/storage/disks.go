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

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// Hypervisor operates on the disks of running VMs. See package qemu for the contract.
type Hypervisor interface {
	Probe(ctx context.Context, id string) (vm.Instance, error)
	Pause(ctx context.Context, id string) error
	Resume(ctx context.Context, id string) error
	SwitchOverlays(ctx context.Context, id string, paths map[int]string) error
	Flatten(ctx context.Context, id, path, base, backing string) error
	EndFlatten(ctx context.Context, id string) error
}

// Config configures Disks. Fields without a default are required.
type Config struct {
	// BaseDir contains the vms and images directories.
	BaseDir string
	// GID is the group of all VM processes. A VM's UID is GID plus its slot.
	GID        int
	Pool       *Pool
	Hypervisor Hypervisor
	// Shared is needed only for VMs that have a shared disk.
	Shared Shared
	// Load returns a VM's record.
	Load func(ctx context.Context, id string) (*vm.Record, error)
	// Exclusive runs f while holding the VM's lock. It returns vm.ErrConflict if the VM's layers
	// must not be merged.
	Exclusive func(ctx context.Context, id string, f func(context.Context) error) error
	Logger    *slog.Logger

	// MaxDepth is the number of layers without a restore point above which a boot disk is flattened (default 4).
	MaxDepth int
}

// Disks manages the VM disks under vms/<id>. It implements [vm.Storage]. Callers that change a disk
// must hold the VM's lock.
type Disks struct {
	Config

	mu sync.Mutex
	// offline holds the merges that qemu-img is running, by VM.
	offline map[string]*offlineJob
	// merging changes only under the lock of the VM that is its key.
	merging map[string]mergeState
	running sync.WaitGroup
	wake    chan struct{}
}

var idPattern = regexp.MustCompile(`^[a-z0-9-]{1,64}$`)

// New reserves space for the existing disks and removes incomplete layers. It must not run
// concurrently with other changes to the disks.
func New(ctx context.Context, c Config) (*Disks, error) {
	c.MaxDepth = cmp.Or(c.MaxDepth, 4)
	d := &Disks{Config: c, offline: map[string]*offlineJob{}, merging: map[string]mergeState{}, wake: make(chan struct{}, 1)}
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
	if err := errors.Join(removeAll(d.dir(id), "disk.*"+tempSuffix), removeAll(d.restoreDir(id), "*"+tempSuffix)); err != nil {
		return fmt.Errorf("discard incomplete layers: %w", err)
	}
	d.Pool.Set(uploadKey(id, ""), fsutil.Allocated(d.restoreDir(id)))
	c, err := d.boot(id).read()
	switch {
	case errors.Is(err, vm.ErrNotFound):
		return nil
	case err != nil:
		// One corrupt disk must not prevent startup. Lookup reports the error for its VM.
		d.Logger.Error("failed to read disk", slog.String("vm", id), slog.Any("error", err))
		return nil
	}
	d.Pool.Set(DiskKey(id), c.bytes())
	c.account(d.Pool)
	return nil
}

// removeAll deletes the files in dir that match pattern.
func removeAll(dir, pattern string) error {
	paths, err := fspath.Glob(dir, pattern)
	for _, path := range paths {
		err = errors.Join(err, fsutil.Remove(path))
	}
	return err
}

// Ensure implements [vm.Storage]. Call it before each launch, and hold the VM's lock across both. It
// cancels any offline flatten job, whose lock on the disk file would keep QEMU from starting.
func (d *Disks) Ensure(ctx context.Context, id string, uid int, base image.Files, bytes int64) (vm.Disk, error) {
	if !idPattern.MatchString(id) {
		return vm.Disk{}, fmt.Errorf("invalid VM ID %q", id)
	}
	c, err := d.readForWriting(ctx, id)
	if errors.Is(err, vm.ErrNotFound) {
		return d.create(ctx, id, uid, base, bytes)
	}
	if err != nil {
		return vm.Disk{}, err
	}
	if err := d.Pool.Reserve(ctx, DiskKey(id), max(bytes, c.bytes())); err != nil {
		return vm.Disk{}, err
	}
	return c.describe(), d.repair(ctx, id, c)
}

// Prepare implements [vm.Storage].
func (d *Disks) Prepare(r *vm.Record) error {
	d.Interrupt(r.Name)
	if err := fsutil.EnsureDir(d.dir(r.Name), 0o710, d.GID); err != nil {
		return fmt.Errorf("create VM directory: %w", err)
	}
	return d.checkTops(r)
}

// readForWriting returns the boot disk of a VM whose top layers are about to be written to, or vm.ErrNotFound.
func (d *Disks) readForWriting(ctx context.Context, id string) (chain, error) {
	d.Interrupt(id)
	c, err := d.boot(id).read()
	if err != nil {
		return chain{}, err
	}
	r, err := d.Load(ctx, id)
	if err != nil {
		return chain{}, fmt.Errorf("load the VM: %v", err) //nolint:errorlint // a missing record must not pass for a missing disk
	}
	return c, d.checkTops(r)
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
	if err := createLayer(d.boot(id).path(0), qcow2.User{UID: uid, GID: d.GID}, bytes, backing, base.Format); err != nil {
		return vm.Disk{}, err
	}
	return d.Lookup(ctx, id)
}

// Lookup implements [vm.Storage].
func (d *Disks) Lookup(_ context.Context, id string) (vm.Disk, error) {
	c, err := d.boot(id).read()
	if err != nil {
		return vm.Disk{}, err
	}
	return c.describe(), nil
}

// Grow implements [vm.Storage].
func (d *Disks) Grow(ctx context.Context, id string, bytes int64) (vm.Disk, error) {
	c, err := d.readForWriting(ctx, id)
	if err != nil {
		return vm.Disk{}, err
	}
	if bytes > c.bytes() {
		if err := d.Pool.Reserve(ctx, DiskKey(id), bytes); err != nil {
			return vm.Disk{}, err
		}
		if err := qcow2.Resize(ctx, c.top().owner, c.topPath(), bytes); err != nil {
			return vm.Disk{}, err
		}
		return d.Lookup(ctx, id)
	}
	return c.describe(), nil
}

// Remove implements [vm.Storage]. It deletes the VM's whole directory. Snapshots have their own
// hard links to the layers.
func (d *Disks) Remove(_ context.Context, id string) error {
	if !idPattern.MatchString(id) {
		return fmt.Errorf("invalid VM ID %q", id)
	}
	d.Interrupt(id)
	if err := os.RemoveAll(d.dir(id)); err != nil {
		return fmt.Errorf("remove VM directory: %w", fsutil.StripPath(err))
	}
	if err := fsutil.Sync(filepath.Dir(d.dir(id))); err != nil {
		return fmt.Errorf("sync vms directory: %w", err)
	}
	d.releaseMerge(id)
	d.Pool.Release(DiskKey(id))
	d.Pool.Release(d.boot(id).sealedKey)
	d.Pool.ReleasePrefix(uploadKey(id, ""))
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

func (d *Disks) boot(id string) disk { return disk{dir: d.dir(id), sealedKey: "sealed/" + DiskKey(id)} }

func (d *Disks) volumes() Volumes { return Volumes{BaseDir: d.BaseDir, GID: d.GID, Pool: d.Pool} }

func (d *Disks) ownerOf(r *vm.Record) qcow2.User {
	return qcow2.User{UID: r.Spec.UID(d.GID), GID: d.GID}
}

func (d *Disks) diskNamed(id, name string) disk {
	if name == metalv1.BootDiskName {
		return d.boot(id)
	}
	return d.volumes().disk(name)
}

// disksOf returns a VM's boot disk, followed by the volumes that it wants. It omits the shared ones.
func (d *Disks) disksOf(r *vm.Record) (disks []disk) {
	if r.Spec.StoragePool == "" {
		disks = append(disks, d.boot(r.Name))
	}
	for _, a := range r.Spec.LocalVolumes() {
		volume := d.volumes().disk(a.ID)
		volume.lun = a.LUN
		disks = append(disks, volume)
	}
	return disks
}

// chainsOf reads the disks of a VM. It returns vm.ErrVolumeUnusable if a volume is missing or damaged.
func (d *Disks) chainsOf(r *vm.Record) (chains []chain, _ error) {
	for _, a := range r.Spec.LocalVolumes() {
		if err := d.volumes().Check(a.ID, a.SizeMiB); err != nil {
			return nil, err
		}
	}
	for _, disk := range d.disksOf(r) {
		c, err := disk.read()
		if err != nil {
			return nil, err
		}
		chains = append(chains, c)
	}
	return chains, d.checkTops(r)
}

// grantVolumes lets the user of a VM open its volumes, even if it has not been launched with them.
func (d *Disks) grantVolumes(r *vm.Record) error {
	for _, a := range r.Spec.LocalVolumes() {
		if _, err := d.volumes().Grant(a, d.ownerOf(r).UID); err != nil {
			return err
		}
	}
	return nil
}

// DiskKey returns the [Pool] key of the top layer of a VM's boot disk.
func DiskKey(id string) string { return diskPrefix + id }

const diskPrefix = "disk/"

// imageName matches the path of a base image, relative to a VM's directory.
var imageName = regexp.MustCompile(`^\.\./\.\./images/[0-9a-f]{64}/rootfs$`)

// imagePath returns the absolute path of a chain's base image, or "" if it has none.
func (d *Disks) imagePath(c chain) (string, error) {
	name, _ := c.image()
	switch {
	case name == "":
		return "", nil
	case !imageName.MatchString(name):
		return "", errors.New("disk's backing file is not an image on this host")
	}
	return filepath.Join(d.BaseDir, strings.TrimPrefix(name, "../../")), nil
}
