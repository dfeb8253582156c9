package shared

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
	"freehold.dev/freehold/internal/metal/vm"
)

// A daemon that is killed can leave writes in the host's socket buffers, which would overwrite later ones whenever
// they arrive. It holds its image's lock from its first write until it exits cleanly, so before anything else may
// write, the host blocklists the holder of any lock that has the host's address. Its key cannot do that for an address
// that it no longer has, so it waits for the server to evict such a holder.
//
// The directory of an open disk records that duty: it is durable before the daemon starts, and removed last.
const (
	stateName  = "disk.json"
	configName = "ceph.conf"
	socketName = "nbd.sock"
	// adminSocket is in a directory that the daemon can write to.
	adminSocket = "run/ceph.sock"
)

// openDisk is the content of stateName.
type openDisk struct {
	Name  string   `json:"name"`
	Pool  string   `json:"pool"`
	Image ceph.Ref `json:"image"`
	Bytes int64    `json:"bytes"`
	// KeyDigest identifies the key of the daemon, and Address is where it connects from.
	KeyDigest string     `json:"key_digest"`
	Address   netip.Addr `json:"address"`
}

func (d *Disks) dir(slot, lun int) string {
	return filepath.Join(d.root(), fmt.Sprintf("%d-%d", slot, lun))
}

func (d *Disks) lockDir(dir string) (unlock func()) {
	d.dirLocks.Lock(dir)
	return func() { _ = d.dirLocks.Unlock(dir) } // it fails only if dir is not locked
}

// readState returns the zero value if no daemon has been started in dir.
func readState(dir string) (state openDisk, _ error) {
	data, err := os.ReadFile(filepath.Join(dir, stateName))
	if errors.Is(err, os.ErrNotExist) {
		return state, nil
	}
	if err == nil {
		err = json.Unmarshal(data, &state)
	}
	if err != nil {
		return state, fmt.Errorf("read the state of a shared disk: %w", err)
	}
	return state, nil
}

// Opened implements [vm.SharedStorage].
func (d *Disks) Opened(slot int) (luns []int, _ error) {
	entries, err := os.ReadDir(d.root())
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("list the open shared disks: %w", err)
	}
	for _, e := range entries {
		digits, found := strings.CutPrefix(e.Name(), strconv.Itoa(slot)+"-")
		if lun, err := strconv.Atoi(digits); found && err == nil {
			luns = append(luns, lun)
		}
	}
	return luns, nil
}

// Open implements [vm.SharedStorage].
func (d *Disks) Open(ctx context.Context, r *vm.Record, disk vm.SharedDisk) (socket string, _ error) {
	if err := d.checkHost(ctx); err != nil {
		return "", unavailablef("%v", err)
	}
	dir := d.dir(r.Spec.Slot, disk.LUN)
	defer d.lockDir(dir)()
	return filepath.Join(dir, socketName), d.useActive(ctx, disk, func(client ceph.Client, active ceph.Image) error {
		if active.Bytes > disk.Bytes && disk.Name != metalv1.BootDiskName {
			return unusablef("volume %s has %d MiB in storage pool %s instead of %d; grow the volume", disk.Name, active.Bytes>>20, disk.Pool, disk.Bytes>>20)
		}
		want := openDisk{Name: disk.Name, Pool: disk.Pool, Image: active.Ref, Bytes: max(active.Bytes, disk.Bytes)}
		has, err := readState(dir)
		if err != nil {
			return err
		}
		runs, err := d.Daemons.HasStorageDaemon(ctx, dir)
		if err != nil || (runs && has == want.with(client)) {
			return err
		}
		// Growth needs the image's lock, which a dead daemon does not release.
		if active.Bytes < want.Bytes && !runs {
			if err := claim(ctx, r, dir, client, want.with(client)); err != nil {
				return err
			}
		}
		if active.Bytes < want.Bytes {
			if err := client.Grow(ctx, active.Ref, want.Bytes); err != nil {
				return fmt.Errorf("grow %s: %w", describe(disk.Name), err)
			}
		}
		return d.restart(ctx, r, dir, client, want)
	})
}

// with returns o with the key digest and the address of a daemon that uses client.
func (o openDisk) with(client ceph.Client) openDisk {
	o.KeyDigest = ceph.KeyDigest(client.Key)
	o.Address = ceph.SourceAddress(client.Monitors[0])
	return o
}

// restart replaces the daemon in dir, if there is one. The caller must have locked dir.
func (d *Disks) restart(ctx context.Context, r *vm.Record, dir string, client ceph.Client, want openDisk) error {
	// Keep a daemon if a full pool or a full disk would prevent the next one.
	if _, err := client.Locks(ctx, want.Image); err != nil {
		return fmt.Errorf("list the locks of %s: %w", describe(want.Name), err)
	}
	uid := r.Spec.UID(d.UIDBase) + UIDOffset
	if err := d.writeConfig(dir, uid, client); err != nil {
		return err
	}
	if err := d.Daemons.StopStorageDaemon(ctx, dir); err != nil {
		return err
	}
	want = want.with(client)
	if err := claim(ctx, r, dir, client, want); err != nil {
		return err
	}
	if err := d.writeState(dir, uid, want); err != nil {
		return err
	}
	starting, cancel := context.WithTimeoutCause(ctx, ceph.Timeout, ceph.ErrUnavailable)
	defer cancel()
	daemon := qemu.StorageDaemon{
		Dir: dir, Socket: filepath.Join(dir, socketName), VM: r.Name, Slot: r.Spec.Slot, UID: uid,
		Node: rbdNode(client, want.Image, filepath.Join(dir, configName)),
	}
	if want.Image.Namespace == metalv1.VMNamespace(r.Name) && mayHaveUEFI(r) {
		daemon.VariablesClient = &client
	}
	err := d.Daemons.StartStorageDaemon(starting, daemon)
	if err == nil {
		return nil
	}
	if exit, exited := errors.AsType[*vm.RejectedError](err); exited {
		err = unavailablef("open %s: %s", describe(want.Name), exit.Message)
	}
	// Stop a daemon that is still starting; otherwise a later call would assume that it serves the disk.
	return errors.Join(err, context.Cause(starting), d.Daemons.StopStorageDaemon(ctx, dir))
}

// mayHaveUEFI reports whether r boots with UEFI, or still could: the first launch needs the open disk to choose the firmware.
func mayHaveUEFI(r *vm.Record) bool {
	hardware := r.Status.Checkpoint.Hardware
	hasBIOS := hardware != nil && hardware.Firmware.Type == metalv1.FirmwareBIOS
	return r.Spec.Image.Boot == metalv1.BootDisk && !hasBIOS
}

// claim fences this host's former clients of a disk, for which no daemon may be running. It returns
// vm.ErrStorageUnavailable if another machine holds the disk's lock, unless a live migration is handing the disk over.
func claim(ctx context.Context, r *vm.Record, dir string, client ceph.Client, o openDisk) error {
	last, err := readState(dir)
	if err != nil {
		return err
	}
	foreign, err := breakOwnLocks(ctx, client, o)
	// Wait even during a migration; otherwise the next daemon would take the lock without blocklisting the last one.
	if slices.ContainsFunc(foreign, func(lock ceph.Lock) bool { return lock.IP() == last.Address }) {
		return unavailablef("waiting for the server to unlock %s, which was open from this host's former address %s", describe(o.Name), last.Address)
	}
	// Ceph passes the lock on to whoever asks. A migration relies on that, but two guests would take turns writing.
	handsOver := r.Spec.Hold() == vm.HoldIncoming || (r.Spec.Lock != nil && hasGuest(r))
	if len(foreign) == 0 || handsOver {
		return err
	}
	return unavailablef(`%s is in use by the machine at %s; if that is powered off, remove the lock that "rbd lock ls %s" shows`,
		describe(o.Name), foreign[0].IP(), client.Spec(o.Image))
}

// breakOwnLocks fences the former clients of an image on this host, and returns the locks of other machines.
func breakOwnLocks(ctx context.Context, client ceph.Client, o openDisk) (foreign []ceph.Lock, _ error) {
	locks, err := client.Locks(ctx, o.Image)
	if err != nil {
		return nil, fmt.Errorf("list the locks of %s: %w", describe(o.Name), err)
	}
	for _, lock := range locks {
		if lock.IP() != o.Address {
			foreign = append(foreign, lock)
		} else if err := client.BreakLock(ctx, o.Image, lock); err != nil {
			return nil, fmt.Errorf("break a lock of %s: %w", describe(o.Name), err)
		}
	}
	return foreign, nil
}

func (d *Disks) writeConfig(dir string, uid int, client ceph.Client) error {
	if err := errors.Join(fsutil.EnsureDir(d.root(), 0o710, d.UIDBase), fsutil.EnsureDir(dir, 0o710, d.UIDBase)); err != nil {
		return fmt.Errorf("create the directory of a shared disk: %w", err)
	}
	config := client.Config(
		`admin_socket="`+filepath.Join(dir, adminSocket)+`"`,
		// The daemon finds a dead holder only if the source of a migration fails after it has flushed the disk. Its key
		// cannot blocklist another host.
		"rbd_blocklist_on_break_lock=false")
	path := filepath.Join(dir, configName)
	if err := errors.Join(writeIfChanged(path, config, 0o400), os.Chown(path, uid, d.UIDBase)); err != nil {
		return fmt.Errorf("write the configuration of a shared disk: %w", err)
	}
	return nil
}

// writeState records the next daemon, and removes what the last one has left.
func (d *Disks) writeState(dir string, uid int, state openDisk) error {
	run := filepath.Dir(filepath.Join(dir, adminSocket))
	data, _ := json.Marshal(state) // plain data, always encodable
	err := errors.Join(
		ensureEmptyDir(run), os.Chown(run, uid, d.UIDBase),
		writeIfChanged(filepath.Join(dir, stateName), data, 0o600))
	if err != nil {
		return fmt.Errorf("write the state of a shared disk: %w", err)
	}
	return nil
}

// writeIfChanged is like [atomicfile.Write], but needs no free space if the content is unchanged. A daemon can
// therefore be replaced while the host's disk is full.
func writeIfChanged(path string, data []byte, perm os.FileMode) error {
	if has, err := os.ReadFile(path); err == nil && bytes.Equal(has, data) {
		return atomicfile.SyncDir(filepath.Dir(path)) // the write may have been interrupted
	}
	return atomicfile.Write(path, data, perm)
}

// ensureEmptyDir creates or empties dir. It keeps a directory that exists, because there may be no space to create it again.
func ensureEmptyDir(dir string) error {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, os.ErrNotExist) {
		return os.Mkdir(dir, 0o700)
	}
	for _, e := range entries {
		err = errors.Join(err, os.RemoveAll(filepath.Join(dir, e.Name())))
	}
	return err
}

// Reopen implements [vm.SharedStorage].
func (d *Disks) Reopen(ctx context.Context, r *vm.Record) error {
	return d.forEachOpen(r, func(dir string, state openDisk) error { return d.reopen(ctx, r, dir, state) })
}

func (d *Disks) reopen(ctx context.Context, r *vm.Record, dir string, state openDisk) error {
	return d.use(ctx, state.Pool, state.Image.Namespace, func(client ceph.Client) error { return d.restart(ctx, r, dir, client, state) })
}

// forEachOpen calls f concurrently with each open disk of a VM, while holding the lock of its directory.
func (d *Disks) forEachOpen(r *vm.Record, f func(dir string, state openDisk) error) error {
	luns, err := d.Opened(r.Spec.Slot)
	errs := make([]error, len(luns))
	var calls sync.WaitGroup
	for i, lun := range luns {
		calls.Go(func() {
			dir := d.dir(r.Spec.Slot, lun)
			defer d.lockDir(dir)()
			state, err := readState(dir)
			if state.Pool != "" {
				err = f(dir, state)
			}
			errs[i] = err
		})
	}
	calls.Wait()
	return errors.Join(append(errs, err)...)
}

// Close implements [vm.SharedStorage].
func (d *Disks) Close(ctx context.Context, slot, lun int) error {
	return d.close(ctx, slot, lun, func(state openDisk) error {
		return d.fence(ctx, state.Pool, state.Image.Namespace, func(ceph.Client) (openDisk, error) { return state, nil })
	})
}

// Discard implements [vm.SharedStorage].
func (d *Disks) Discard(ctx context.Context, slot, lun int) error {
	return d.close(ctx, slot, lun, func(openDisk) error { return nil })
}

// close stops the daemon of a disk, calls fence if one was ever started, and forgets the disk.
func (d *Disks) close(ctx context.Context, slot, lun int, fence func(openDisk) error) error {
	dir := d.dir(slot, lun)
	defer d.lockDir(dir)()
	if err := d.Daemons.StopStorageDaemon(ctx, dir); err != nil {
		return err
	}
	state, err := readState(dir)
	if state.Pool != "" {
		err = fence(state)
	}
	if err != nil {
		return err
	}
	if err := os.RemoveAll(dir); err != nil {
		return fmt.Errorf("remove the directory of a shared disk: %w", fsutil.StripPath(err))
	}
	return nil
}

// Release implements [vm.SharedStorage].
func (d *Disks) Release(ctx context.Context, disk vm.SharedDisk) error {
	return d.fence(ctx, disk.Pool, disk.Namespace, func(client ceph.Client) (openDisk, error) {
		images, err := client.List(ctx, disk.Namespace)
		active, found := layout(images).active()
		if err == nil && !found {
			err = ceph.ErrNotFound
		}
		return openDisk{Name: disk.Name, Image: active.Ref}, err
	})
}

// fence breaks this host's locks on the image that locate returns. It succeeds if the image is gone, and also if the
// host has lost its access, as a removed host has. A lock that remains then keeps other hosts out.
func (d *Disks) fence(ctx context.Context, pool, namespace string, locate func(ceph.Client) (openDisk, error)) error {
	err := d.use(ctx, pool, namespace, func(client ceph.Client) error {
		o, err := locate(client)
		if err == nil {
			_, err = breakOwnLocks(ctx, client, o.with(client))
		}
		if errors.Is(err, ceph.ErrNotFound) || errors.Is(err, ceph.ErrDenied) {
			return nil
		}
		return err
	})
	if errors.Is(err, errNoKey) {
		return nil
	}
	return err
}
