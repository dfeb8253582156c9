// Package failover is a host's part in surviving the loss of a host. It saves the records of VMs with a shared boot
// disk to their storage pool, recovers VMs from such records, and disconnects guests that may have been taken over.
//
// Nothing here keeps two copies from writing to one disk. The server does that, by fencing the lost host in Ceph.
package failover

import (
	"bytes"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/moby/locker"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	// statePoll is how often the UEFI variables and the TPM of a running guest are checked for changes.
	statePoll = 2 * time.Second
	// savePatience is how long saves may fail before that is a fault of the VM.
	savePatience = 30 * time.Second
	// refreshInterval is how often an unchanged record is saved again, in case it has been damaged or deleted.
	refreshInterval = 6 * time.Hour
)

// Pool keeps records in shared storage. See shared.Disks for the contract.
type Pool interface {
	SaveRecord(ctx context.Context, pool, id string, data []byte) error
	LoadRecord(ctx context.Context, pool, id string) ([]byte, error)
	SaveVariables(ctx context.Context, pool, id string, read func() ([]byte, error)) error
	LoadVariables(ctx context.Context, pool, id string) ([]byte, error)
	CheckAccess(ctx context.Context, disk vm.SharedDisk) error
}

// Files has the state of VMs outside their disks. See [storage.Disks] for the contract.
type Files interface {
	LiveStateVersion(id string) string
	ReadAllState(r *vm.Record) (storage.AllDeviceState, error)
	InstallAllState(r *vm.Record, all storage.AllDeviceState) error
	PermitSaver(id, migration string) error
	RevokeSaver(id string) error
	ListenTPM(ctx context.Context, r *vm.Record) (net.Listener, error)
	HasTPMSocket(id string) bool
	RemoveTPMSocket(id string) error
}

// Network disconnects guests. See linux.Network for the contract.
type Network interface {
	SetIsolated(ctx context.Context, slot int, isolated bool) error
	IsolatedSlots() []int
}

// Config configures a Manager. All fields are required.
type Config struct {
	Store   store.Store
	Host    vm.Host
	Pool    Pool
	Files   Files
	Network Network
	// Architecture is that of the host's guests.
	Architecture string
	// CheckHardware returns an error if this host could not boot a VM that had the hardware.
	CheckHardware func(context.Context, vm.Hardware) error
	// Unattended returns how long ago the server last asked for the host's status.
	Unattended func() time.Duration
	// AbandonMigration ends this host's side of the migration that has locked a VM, and deletes the VM.
	AbandonMigration func(ctx context.Context, id string) error
	Logger           *slog.Logger
}

// Manager implements [vm.Failover] and the failover routes. It is safe for concurrent use.
type Manager struct {
	Config
	// saving serializes the saves of each VM.
	saving locker.Locker
	// saved maps the ID of a VM to the digest of what the pool has.
	saved sync.Map
	// savedVariables maps the ID of a VM to the version of the UEFI variables that metald has last saved.
	savedVariables sync.Map
	// failingSince maps the ID of a VM to the time since which it could not be saved.
	failingSince sync.Map
	tpm          tpmServers
}

// record is what another host needs to recover a VM. It is saved as compressed JSON. The host that reads it does not trust it.
// It extends [metalv1.RecordHeader].
type record struct {
	ID string `json:"id"`
	// VM is a [vm.Export].
	VM         json.RawMessage        `json:"vm"`
	PoweredOff bool                   `json:"powered_off,omitempty"`
	State      storage.AllDeviceState `json:"state,omitzero"`
	// Migration is set if the destination of that migration has saved the live state.
	Migration string `json:"migration,omitempty"`
}

// Saver returns the controller that keeps the saved records current. Its keys are VM IDs.
func (m *Manager) Saver() reconcile.Controller {
	return reconcile.Controller{
		Name: "failover-record", Sources: []reconcile.Source{{Query: store.Query{Kind: vm.Records.Kind.Name}}},
		Reconciler: reconcile.Func(m.keepSaved), Workers: 4, Resync: time.Hour, BackoffMax: 10 * time.Second,
	}
}

func (m *Manager) keepSaved(ctx context.Context, id string) (reconcile.Result, error) {
	r, err := m.save(ctx, id)
	if err != nil && !errors.Is(err, vm.ErrNotFound) {
		m.failingSince.LoadOrStore(id, time.Now())
		return reconcile.Result{}, reconcile.Expected(fmt.Errorf("save the record for a failover: %w", err))
	}
	m.failingSince.Delete(id)
	if r == nil {
		return reconcile.Result{}, nil
	}
	cp := r.Status.Checkpoint
	hasState := cp.Hardware != nil && (cp.Hardware.Firmware.Type == metalv1.FirmwareUEFI || cp.Hardware.Devices.TPM)
	if isOwner(r) && hasState && cp.Process != nil {
		return reconcile.Result{After: statePoll}, nil
	}
	return reconcile.Result{}, nil
}

// Fault returns an error if r can fail over, but its changes have not been saved for some time. It does not block.
func (m *Manager) Fault(r *vm.Record) error {
	since, failing := m.failingSince.Load(r.Name)
	if !failing || !r.Spec.Network.Failover || time.Since(since.(time.Time)) < savePatience {
		return nil
	}
	return fmt.Errorf("the host cannot save the virtual machine's record to storage pool %s, so a failover would lose its latest changes; see the host's log",
		r.Spec.StoragePool)
}

// isOwner reports whether this host is the one to save r. During a migration, neither host is.
func isOwner(r *vm.Record) bool {
	settled := vm.CheckMutable(r) == nil && !r.Spec.Recovering && !r.Spec.Discarded
	return r.Spec.StoragePool != "" && r.Status.Checkpoint.HasDisk && settled
}

// Save implements [vm.Failover].
func (m *Manager) Save(ctx context.Context, id string) error {
	_, err := m.save(ctx, id)
	return err
}

func (m *Manager) lock(id string) (unlock func()) {
	m.saving.Lock(id)
	return func() { _ = m.saving.Unlock(id) } // it fails only if id is not locked
}

func (m *Manager) save(ctx context.Context, id string) (*vm.Record, error) {
	defer m.lock(id)()
	r, saved, err := m.describe(ctx, id)
	if err == nil || errors.Is(err, vm.ErrNotFound) {
		err = errors.Join(err, m.ensureTPMServer(ctx, id, r))
	}
	if saved == nil {
		m.saved.Delete(id)
		m.savedVariables.Delete(id)
		return r, err
	}
	// The variables come first. Otherwise, the record could show a restore as complete while the pool still
	// has the variables from before it.
	if variablesErr := m.saveVariables(ctx, r); variablesErr != nil {
		return r, errors.Join(err, variablesErr)
	}
	return r, errors.Join(err, m.write(ctx, r, saved))
}

// write adds the state of r to its record, and saves the record if it has changed. The caller holds m.saving.
func (m *Manager) write(ctx context.Context, r *vm.Record, saved *record) (err error) {
	period := time.Now().Truncate(refreshInterval).Unix()
	digest := sha256.Sum256(fmt.Appendf(nil, "%s %t %s %d", saved.VM, saved.PoweredOff, m.Files.LiveStateVersion(r.Name), period))
	if last, _ := m.saved.Load(r.Name); last == digest {
		return nil
	}
	m.saved.Delete(r.Name) // a write that fails may still take effect
	if saved.State, err = m.Files.ReadAllState(r); err != nil {
		return err
	}
	if err := m.put(ctx, r, saved); err != nil {
		return err
	}
	m.saved.Store(r.Name, digest)
	return nil
}

func (m *Manager) put(ctx context.Context, r *vm.Record, saved *record) error {
	var compressed bytes.Buffer
	w := gzip.NewWriter(&compressed)
	if err := errors.Join(json.NewEncoder(w).Encode(saved), w.Close()); err != nil {
		return fmt.Errorf("encode the record: %w", err)
	}
	return m.Pool.SaveRecord(ctx, r.Spec.StoragePool, r.Name, compressed.Bytes())
}

// describe returns a VM and, if this host is to save it, its record without the state.
func (m *Manager) describe(ctx context.Context, id string) (r *vm.Record, saved *record, _ error) {
	err := m.Store.View(ctx, func(v store.Reader) (err error) {
		if r, err = vm.Get(v, id); err != nil || !isOwner(r) {
			return err
		}
		export := vm.ExportOf(r)
		export.Process = nil
		if err := export.AddVolumeManifests(v); err != nil {
			return err
		}
		encoded, err := json.Marshal(export)
		if err != nil {
			return fmt.Errorf("encode the virtual machine: %w", err)
		}
		saved = &record{ID: id, VM: encoded, PoweredOff: vm.PowerState(r) != metalv1.State(r.Spec.Power)}
		return nil
	})
	return r, saved, err
}

func (m *Manager) load(ctx context.Context, pool, id string) (*record, error) {
	data, err := m.Pool.LoadRecord(ctx, pool, id)
	if err != nil {
		return nil, err
	}
	var saved record
	_, text, err := metalv1.OpenRecord(data, id)
	if err == nil {
		err = json.Unmarshal(text, &saved)
	}
	if err != nil {
		return nil, &vm.RejectedError{Err: vm.ErrConflict, Message: fmt.Sprintf("the record in storage pool %s is damaged: %v", pool, err)}
	}
	return &saved, nil
}

// Recover takes over a VM, and returns once its record is durable. It returns a *vm.InvalidError, vm.ErrConflict,
// vm.ErrInsufficientCapacity, vm.ErrStorageUnavailable or a store error.
func (m *Manager) Recover(ctx context.Context, id string, recovery metalv1.Recovery) (r *vm.Record, _ error) {
	if err := vm.ValidateRecovery(id, recovery); err != nil {
		return nil, err
	}
	saved, err := m.load(ctx, recovery.StoragePool, id)
	if err != nil {
		return nil, err
	}
	export, err := vm.ParseExport(saved.VM)
	if err != nil {
		return nil, err
	}
	if err := m.checkBootable(ctx, export); err != nil {
		return nil, err
	}
	total, err := m.Host.Total(ctx)
	if err != nil {
		return nil, fmt.Errorf("get host capacity: %w", err)
	}
	err = m.Store.Update(ctx, func(tx store.Tx) (err error) {
		if err := vm.Recover(tx, total, id, export, saved.PoweredOff, recovery); err != nil {
			return err
		}
		r, err = vm.Get(tx, id)
		return err
	})
	return r, err
}

// checkBootable refuses a VM that would stay down on this host, so that the server tries another.
func (m *Manager) checkBootable(ctx context.Context, e vm.Export) error {
	if e.Spec.Image.Architecture != m.Architecture {
		message := fmt.Sprintf("the virtual machine is for %.20q, but this host is %s", e.Spec.Image.Architecture, m.Architecture)
		return &vm.RejectedError{Err: vm.ErrConflict, Message: message}
	}
	if e.Hardware == nil {
		return nil
	}
	hardware := *e.Hardware
	hardware.Devices = e.Spec.Devices
	return m.CheckHardware(ctx, hardware)
}

// InstallState implements [vm.Failover].
func (m *Manager) InstallState(ctx context.Context, r *vm.Record) error {
	saved, err := m.load(ctx, r.Spec.StoragePool, r.Name)
	if err != nil {
		return err
	}
	latest, err := m.loadVariables(ctx, r)
	if err != nil {
		return err
	}
	if latest != nil {
		saved.State.Live.FirmwareVars = latest.Variables
	}
	if err := m.Files.InstallAllState(r, saved.State); err != nil {
		return fmt.Errorf("install the saved state: %w", err)
	}
	return m.Store.Update(ctx, func(tx store.Tx) error { return vm.CompleteRecovery(tx, r.Name) })
}

// Discard starts to remove the stale copy of a VM. It returns vm.ErrNotFound once the VM is gone, or vm.ErrConflict.
func (m *Manager) Discard(ctx context.Context, id string) (r *vm.Record, _ error) {
	ctx = headroom.Allow(ctx) // the host stays fenced until this succeeds
	err := m.Store.Update(ctx, func(tx store.Tx) (err error) {
		r, err = vm.Discard(tx, id)
		return err
	})
	if err == nil && r.Spec.Lock != nil {
		err = m.AbandonMigration(ctx, id)
	}
	return r, err
}

// Release starts to remove a VM that has no process, so that another host can recover it. It returns vm.ErrNotFound once
// the VM is gone, vm.ErrConflict if the VM cannot leave or its saved record is unusable, and vm.ErrStorageUnavailable if
// that record cannot be read.
func (m *Manager) Release(ctx context.Context, id string) (*vm.Record, error) {
	r, err := vm.Load(ctx, m.Store, id)
	if err != nil {
		return nil, err
	}
	hasCompleteCopy := r.Spec.StoragePool != "" && !r.Spec.Recovering && !r.Deleting()
	if hasCompleteCopy {
		// Refuse if the saved record is unusable, because this host then has the only usable copy.
		if _, err := m.load(ctx, r.Spec.StoragePool, id); err != nil {
			return nil, err
		}
	}
	err = m.Store.Update(headroom.Allow(ctx), func(tx store.Tx) (err error) { // a full disk may be why the VM leaves
		r, err = vm.Release(tx, id)
		return err
	})
	return r, err
}
