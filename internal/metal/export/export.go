// Package export lets the server read the disks of a VM as they are at one moment.
//
// Files that nothing writes to are read in place. The disks of a process are read through a view that the
// hypervisor keeps. Exports exist only in memory, and give way to any change to the VM that they would hold up.
package export

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// ErrNotFound means that an export, or its disk or file, does not exist or has ended.
var ErrNotFound = errors.New("export not found")

// Hypervisor provides views of processes. See qemu.Hypervisor for the contract.
type Hypervisor interface {
	Instances(ctx context.Context) ([]string, error)
	Probe(ctx context.Context, id string) (vm.Instance, error)
	EndFlatten(ctx context.Context, id string) error
	OpenView(ctx, lifetime context.Context, id string, o vm.ViewOptions) (map[int]vm.DiskView, error)
	CloseView(ctx context.Context, id string) error
}

// Config configures a Manager. All fields are required.
type Config struct {
	Hypervisor Hypervisor
	Load       func(ctx context.Context, id string) (*vm.Record, error)
	// Files and DeviceState are the methods of [storage.Disks], ReadFile is [qcow2.Extents], and Image is [vm.Images.Ensure].
	Files       func(r *vm.Record, restorePoint string) (storage.Files, error)
	DeviceState func(r *vm.Record, restorePoint string) (storage.DeviceState, error)
	ReadFile    func(ctx context.Context, user qcow2.User, path string, size int64) extent.Seq
	Image       func(ctx context.Context, spec metalv1.ImageSpec, user string) (image.Files, error)
	// Exclusive and WhileFrozen are the methods of the VM controller.
	Exclusive   func(ctx context.Context, id string, f func(context.Context) error) error
	WhileFrozen func(ctx context.Context, id string, f func() error) (frozen bool, err error)
	// FreeBytes returns the free space of the file system that holds the VMs.
	FreeBytes func() (int64, error)
	Logger    *slog.Logger
}

// Manager manages the exports of a host. It is safe for concurrent use.
type Manager struct {
	cfg Config

	mu sync.Mutex
	// exports includes those that ended recently, so that their readers learn why.
	exports []*export
	// views has the VMs whose process may have a view, and the space that it may take.
	// An entry changes only under the VM's lock.
	views map[string]int64
}

type export struct {
	metalv1.Export
	vmID string
	spec metalv1.ExportSpec
	// lifetime is done once the export has ended. Its cause is safe to show to clients.
	lifetime context.Context
	cancel   context.CancelCauseFunc
	disks    map[string]*disk
	// files has the paths of the kernel and initrd.
	files map[string]string
	// minFreeBytes is the free space below which the export ends. It is zero if the export takes no space.
	minFreeBytes int64
	// usedAt is guarded by Manager.mu.
	usedAt time.Time
}

func (e *export) isOpen() bool    { return e.lifetime.Err() == nil }
func (e *export) isPresent() bool { return e.spec.RestorePoint == "" }

func (e *export) end(reason string) { e.cancel(notFoundf("the export has ended because %s", reason)) }

// New returns a Manager. [Manager.Run] closes the views that an earlier daemon has left.
func New(ctx context.Context, cfg Config) (*Manager, error) {
	ids, err := cfg.Hypervisor.Instances(ctx)
	if err != nil {
		return nil, fmt.Errorf("list processes: %w", err)
	}
	m := &Manager{cfg: cfg, views: map[string]int64{}}
	for _, id := range ids {
		m.views[id] = 0
	}
	return m, nil
}

// Active reports whether an export depends on any of a VM's layers.
func (m *Manager) Active(vmID string) bool {
	return m.hasView(vmID) || slices.ContainsFunc(m.exportsOf(vmID), (*export).isOpen)
}

// ActivePresent reports whether an export depends on a VM's top layers.
func (m *Manager) ActivePresent(vmID string) bool {
	return m.hasView(vmID) || slices.ContainsFunc(m.presentExportsOf(vmID), (*export).isOpen)
}

func (m *Manager) exportsOf(vmID string) []*export {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(m.exports), func(e *export) bool { return e.vmID != vmID })
}

func (m *Manager) presentExportsOf(vmID string) []*export {
	return slices.DeleteFunc(m.exportsOf(vmID), func(e *export) bool { return !e.isPresent() })
}

// find returns an export, which may have ended, or nil.
func (m *Manager) find(vmID, id string) *export {
	for _, e := range m.exportsOf(vmID) {
		if e.ID == id {
			return e
		}
	}
	return nil
}

func (m *Manager) hasView(vmID string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	_, ok := m.views[vmID]
	return ok
}

func (m *Manager) markUsed(e *export) {
	m.mu.Lock()
	defer m.mu.Unlock()
	e.usedAt = time.Now()
}

func notFoundf(format string, args ...any) error {
	return &vm.RejectedError{Err: ErrNotFound, Message: fmt.Sprintf(format, args...)}
}

func conflictf(format string, args ...any) error {
	return &vm.RejectedError{Err: vm.ErrConflict, Message: fmt.Sprintf(format, args...)}
}
