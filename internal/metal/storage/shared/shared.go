// Package shared keeps disks in Ceph. Each disk has a RADOS namespace, which the server creates and erases, with
// these RBD images and snapshots:
//
//	disk.N          The highest N is the disk. A lower one was replaced by a restore, and remains for its snapshots.
//	disk.N@point.M  The disk's part of a restore point.
//	next.UID        What the restore with that UID will turn into the disk.
//	next.UID.RANDOM An upload in progress.
//	next.new.RANDOM A disk that is being created or copied.
//
// No name is ever used twice, so whatever a VM's record does not need can be deleted at any later time.
package shared

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"path/filepath"
	"sync"
	"time"

	"github.com/moby/locker"

	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

// Daemons runs the processes that serve disks to VMs. See [qemu.Hypervisor] for the contract.
type Daemons interface {
	StartStorageDaemon(ctx context.Context, d qemu.StorageDaemon) error
	HasStorageDaemon(ctx context.Context, dir string) (bool, error)
	StopStorageDaemon(ctx context.Context, dir string) error
}

// Config configures Disks. All fields are required.
type Config struct {
	Store   store.Store
	BaseDir string
	// UIDBase is the group of all VM processes. A VM's UID is UIDBase plus its slot.
	UIDBase int
	Daemons Daemons
	// Exclusive runs f while holding the VM's lock. It returns vm.ErrConflict while the VM is migrating or exported.
	Exclusive func(ctx context.Context, id string, f func(context.Context) error) error
	Logger    *slog.Logger
}

// UIDOffset is added to the UID of a VM to get that of its storage daemons.
const UIDOffset = network.MaxVMSlot

// For outageMemory after a namespace has not responded, its calls fail at once. So do all calls to a pool of which
// outageNamespaces are in that state; otherwise its VMs would occupy all workers of the VM controller.
const (
	outageMemory     = ceph.Timeout
	outageNamespaces = 3
)

// location identifies a namespace.
type location struct{ pool, namespace string }

// Disks manages the shared disks of a host and their keys. It implements [vm.SharedStorage], and is safe for
// concurrent use. Unless noted, its methods return vm.ErrStorageUnavailable if the pool cannot be used now, and
// vm.ErrVolumeUnusable if the disk is missing or damaged.
type Disks struct {
	Config
	// dirLocks serialize the changes to each open disk.
	dirLocks locker.Locker
	// Run cancels lifetime when it stops, and then waits for importers.
	lifetime  context.Context
	stop      context.CancelFunc
	importers sync.WaitGroup

	mu sync.Mutex
	// silentAt has the time at which each namespace last failed to respond.
	silentAt map[location]time.Time
	// faults has the result of the last check of each VM's open disks.
	faults map[string]error
	// cleaned has what each VM needed when its namespaces were last cleaned.
	cleaned map[string]string
	// imports has the running and unreported imports by keyName.
	imports map[string]*importJob
	// installed is set once the programs that shared disks need have been found.
	installed bool
}

// New returns Disks. The disks that an earlier metald process has opened stay open.
func New(c Config) *Disks {
	d := &Disks{
		Config: c, silentAt: map[location]time.Time{}, faults: map[string]error{}, cleaned: map[string]string{}, imports: map[string]*importJob{},
	}
	d.lifetime, d.stop = context.WithCancel(context.Background())
	return d
}

// Run waits until ctx is done, and then ends the imports of images.
func (d *Disks) Run(ctx context.Context) error {
	<-ctx.Done()
	d.mu.Lock()
	d.stop()
	d.mu.Unlock()
	d.importers.Wait()
	return nil
}

// root returns the directory that has a subdirectory for each open disk.
func (d *Disks) root() string { return filepath.Join(d.BaseDir, "shared") }

// use calls f with the client of a namespace, and explains its error.
func (d *Disks) use(ctx context.Context, pool, namespace string, f func(ceph.Client) error) error {
	client, err := d.client(ctx, pool, namespace)
	if err != nil {
		return err
	}
	at := location{pool, namespace}
	if d.isSilent(at) {
		return explain(pool, ceph.ErrUnavailable)
	}
	err = f(client)
	if errors.Is(err, ceph.ErrUnavailable) {
		d.mu.Lock()
		d.silentAt[at] = time.Now()
		d.mu.Unlock()
	}
	return explain(pool, err)
}

func (d *Disks) isSilent(at location) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	maps.DeleteFunc(d.silentAt, func(_ location, t time.Time) bool { return time.Since(t) >= outageMemory })
	inPool := 0
	for other := range d.silentAt {
		if other.pool == at.pool {
			inPool++
		}
	}
	_, silent := d.silentAt[at]
	return silent || inPool >= outageNamespaces
}

// explain converts the failure of a pool into an error that is safe to show to clients.
func explain(pool string, err error) error {
	switch {
	case errors.Is(err, ceph.ErrUnavailable):
		return unavailablef("storage pool %s does not respond to this host, or is full", pool)
	case errors.Is(err, ceph.ErrDenied):
		return unavailablef("storage pool %s refuses this host's key", pool)
	case errors.Is(err, ceph.ErrBlocked):
		return unavailablef("this host is fenced off from storage pool %s", pool)
	case errors.Is(err, ceph.ErrFull):
		return unavailablef("storage pool %s is full", pool)
	case errors.Is(err, ceph.ErrNotInstalled):
		return unavailablef("%v on this host", ceph.ErrNotInstalled)
	}
	return err
}

func unavailablef(format string, args ...any) error {
	return &vm.RejectedError{Err: vm.ErrStorageUnavailable, Message: fmt.Sprintf(format, args...)}
}

func unusablef(format string, args ...any) error {
	return &vm.RejectedError{Err: vm.ErrVolumeUnusable, Message: fmt.Sprintf(format, args...)}
}

func conflictf(format string, args ...any) error {
	return &vm.RejectedError{Err: vm.ErrConflict, Message: fmt.Sprintf(format, args...)}
}
