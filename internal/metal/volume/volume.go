// Package volume creates, grows and deletes the volumes of a host, and moves detached ones between hosts and pools.
// Package vm attaches them, and package migration moves those that are attached.
package volume

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
)

// Shared stores volumes in shared pools. See shared.Disks for the contract.
type Shared interface {
	Create(ctx context.Context, disk vm.SharedDisk) error
	Check(ctx context.Context, disks []vm.SharedDisk) error
	Release(ctx context.Context, disk vm.SharedDisk) error
	Extents(ctx context.Context, disk vm.SharedDisk, snapshot int) extent.Seq
	Replace(ctx context.Context, disk vm.SharedDisk, extents extent.Seq) error
}

// Config configures a Manager. All fields are required.
type Config struct {
	Store    store.Store
	Files    storage.Volumes
	Shared   Shared
	Sender   Sender
	Receiver Receiver
	Logger   *slog.Logger
}

// Manager manages the volumes of a host. Its methods return once a change is durable. They return
// vm.ErrVolumeNotFound, *vm.InvalidError, vm.ErrConflict, vm.ErrInsufficientCapacity, vm.ErrStorageUnavailable or a
// store error.
type Manager struct {
	Config
	// mu serializes the changes that involve both a record and a reservation.
	mu sync.Mutex
	// damage maps the IDs of the detached shared volumes that their pools lack to a *metalv1.Fault.
	damage sync.Map
	// failures maps the IDs of the volumes whose transfer has failed to a failure. They are not stored,
	// because the disk whose lack of space stops a transfer usually holds the store too.
	failures sync.Map
}

// New reserves space for the existing volumes, and removes what interrupted requests have left.
func New(ctx context.Context, c Config) (*Manager, error) {
	m := &Manager{Config: c}
	ids, err := c.Files.IDs()
	if err != nil {
		return nil, err
	}
	volumes, err := m.List(ctx)
	if err != nil {
		return nil, fmt.Errorf("list volumes: %w", err)
	}
	for _, v := range volumes {
		ids = append(ids, v.ID)
	}
	slices.Sort(ids)
	for _, id := range slices.Compact(ids) {
		if err := m.matchRecord(ctx, id); err != nil {
			return nil, fmt.Errorf("recover volume %s: %w", id, err)
		}
	}
	return m, nil
}

// matchRecord makes a volume's reservation agree with its record. A file without a record is removed
// only if it is empty: the database may have been restored from a backup.
func (m *Manager) matchRecord(ctx context.Context, id string) error {
	r, err := m.load(context.WithoutCancel(ctx), id)
	switch {
	case err == nil && !takesSpace(r.Spec):
		return m.Files.Remove(id) // left by a copy between pools
	case err == nil:
		m.Files.Account(id, r.Spec.SizeMiB<<20)
	case !errors.Is(err, vm.ErrVolumeNotFound):
		return err
	case m.Files.HasData(id):
		m.Logger.WarnContext(ctx, "keeping a volume that has no record; create it again to use it", "volume", id)
		m.Files.Pool.Set(storage.VolumeKey(id), m.Files.UsedBytes(id))
	default:
		return m.Files.Remove(id)
	}
	return nil
}

func conflictf(format string, args ...any) error {
	return &vm.RejectedError{Err: vm.ErrConflict, Message: fmt.Sprintf(format, args...)}
}

func (m *Manager) load(ctx context.Context, id string) (r *vm.VolumeRecord, err error) {
	err = m.Store.View(ctx, func(v store.Reader) error {
		r, err = vm.GetVolume(v, id)
		return err
	})
	return r, err
}

// update applies f to a volume's record.
func (m *Manager) update(ctx context.Context, id string, f func(store.Tx, *vm.VolumeRecord) error) error {
	return m.Store.Update(ctx, func(tx store.Tx) error {
		r, err := vm.GetVolume(tx, id)
		if err != nil {
			return err
		}
		if err := f(tx, r); err != nil {
			return err
		}
		return vm.VolumeRecords.Update(tx, r)
	})
}

// Get returns a volume with its manifest.
func (m *Manager) Get(ctx context.Context, id string) (*metalv1.Volume, error) {
	var volume metalv1.Volume
	err := m.Store.View(ctx, func(v store.Reader) error {
		r, err := vm.GetVolume(v, id)
		if err != nil {
			return err
		}
		volume, err = m.view(v, r)
		volume.Manifest = r.Spec.Manifest
		return err
	})
	return &volume, err
}

// List returns all volumes, sorted by ID and without their manifests.
func (m *Manager) List(ctx context.Context) (volumes []metalv1.Volume, err error) {
	err = m.Store.View(ctx, func(v store.Reader) error {
		records, _, err := vm.VolumeRecords.List(v, store.Query{})
		if err != nil {
			return err
		}
		volumes = make([]metalv1.Volume, len(records))
		for i, r := range records {
			if volumes[i], err = m.view(v, r); err != nil {
				return err
			}
		}
		return nil
	})
	return volumes, err
}

func (m *Manager) view(v store.Reader, r *vm.VolumeRecord) (metalv1.Volume, error) {
	out := metalv1.Volume{
		ID: r.Name, State: r.Spec.State, SizeMiB: r.Spec.SizeMiB, UsedMiB: m.Files.UsedBytes(r.Name) >> 20,
		VirtualMachineID: r.Spec.VM, Move: r.Spec.Move, StoragePool: r.Spec.StoragePool, TargetStoragePool: r.Spec.TargetStoragePool,
	}
	if r.Spec.VM != "" {
		holder, err := vm.Get(v, r.Spec.VM)
		if err != nil {
			return out, fmt.Errorf("read the VM of volume %s: %w", r.Name, err)
		}
		out.AttachedMiB = holder.Status.Checkpoint.VolumeMiB[r.Name]
		if holder.Spec.Lock != nil {
			out.State = metalv1.VolumeMigrating
		}
	}
	switch out.State {
	case metalv1.VolumeReceiving, metalv1.VolumeCopying:
		out.Progress = &r.Status.Progress
		out.Error = m.lastFailure(r.Name).fault
	case metalv1.VolumeReady, metalv1.VolumeExported, metalv1.VolumeReceived:
		if r.Spec.StoragePool != "" {
			fault, _ := m.damage.Load(r.Name)
			out.Error, _ = fault.(*metalv1.Fault)
			break
		}
		// The size is not compared, because the volume may have grown since r was read.
		if err := m.Files.Check(r.Name, metalv1.MaxDiskMiB); err != nil {
			out.Error = &metalv1.Fault{Code: metalv1.CodeInternal, Message: err.Error()}
		}
	}
	return out, nil
}

func validate(sizeMiB, minMiB int64, manifest string) field.ErrorList {
	errs := vm.ValidateRange(field.NewPath("size_mib"), sizeMiB, minMiB, metalv1.MaxDiskMiB)
	if len(manifest) > metalv1.MaxVolumeManifest {
		errs = append(errs, field.TooLong(field.NewPath("manifest"), "", metalv1.MaxVolumeManifest))
	}
	return errs
}

// Create creates an empty volume, or starts to receive one. It returns an existing volume with the same
// size and move.
func (m *Manager) Create(ctx context.Context, id string, spec metalv1.VolumeSpec) (*metalv1.Volume, error) {
	want := vm.Volume{State: metalv1.VolumeReady, SizeMiB: spec.SizeMiB, Manifest: spec.Manifest, StoragePool: spec.StoragePool}
	errs := append(vm.ValidateID(id, field.NewPath("id")), validate(spec.SizeMiB, metalv1.MinDiskMiB, spec.Manifest)...)
	errs = append(errs, vm.ValidateStoragePool(spec.StoragePool, field.NewPath("storage_pool"))...)
	if spec.Source != nil {
		errs = append(errs, vm.ValidateID(spec.Source.Move, field.NewPath("source", "move"))...)
		errs = append(errs, migration.ValidateSource(spec.Source.URL, field.NewPath("source", "url"))...)
		want.State = metalv1.VolumeReceiving
		want.Move = spec.Source.Move
		want.SourceURL = spec.Source.URL
	}
	if len(errs) > 0 {
		return nil, &vm.InvalidError{Errors: errs}
	}
	if err := m.createShared(ctx, id, want, spec.Existing); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	switch r, err := m.load(ctx, id); {
	case errors.Is(err, vm.ErrVolumeNotFound):
		if err := m.create(ctx, id, want); err != nil {
			return nil, errors.Join(err, m.matchRecord(ctx, id))
		}
	case err != nil:
		return nil, err
	case r.Spec.State == metalv1.VolumeDeleting:
		return nil, conflictf("volume %s is being deleted; create it again after the deletion finishes", id)
	case r.Spec.SizeMiB != want.SizeMiB || r.Spec.Move != want.Move || r.Spec.StoragePool != want.StoragePool:
		return nil, conflictf("volume %s already exists with a different size, move or storage pool", id)
	}
	return m.Get(ctx, id)
}

// createShared creates the data of a new volume in a shared pool, or checks that it exists. It needs no lock, so a pool
// that is down does not hold up other volumes.
func (m *Manager) createShared(ctx context.Context, id string, want vm.Volume, existing bool) error {
	if want.StoragePool == "" || want.State != metalv1.VolumeReady {
		return nil
	}
	if _, err := m.load(ctx, id); !errors.Is(err, vm.ErrVolumeNotFound) {
		return err
	}
	disk := vm.SharedVolume(id, want.StoragePool, want.SizeMiB)
	if existing {
		return m.Shared.Check(ctx, []vm.SharedDisk{disk})
	}
	return m.Shared.Create(ctx, disk)
}

// create stores the record last, so that a volume that is ready never needs an empty file.
func (m *Manager) create(ctx context.Context, id string, want vm.Volume) error {
	hasData := m.Files.HasData(id)
	isLocal := want.StoragePool == ""
	if hasData && (want.State == metalv1.VolumeReceiving || !isLocal) {
		return conflictf("this host has a file of volume %s without a record; create the volume here to use or delete that copy", id)
	}
	if isLocal {
		if err := m.Files.Reserve(ctx, id, want.SizeMiB<<20); err != nil {
			return err
		}
	}
	if isLocal && want.State == metalv1.VolumeReady && !hasData {
		if err := m.Files.Create(id, want.SizeMiB); err != nil {
			return err
		}
	}
	return m.Store.Update(ctx, func(tx store.Tx) error {
		return vm.VolumeRecords.Create(tx, &vm.VolumeRecord{Name: id, Spec: want})
	})
}

// Update grows a volume, replaces its manifest or starts to copy it to another pool. For growth, it only reserves
// the space: the volume is resized while a VM has it open.
func (m *Manager) Update(ctx context.Context, id string, change metalv1.VolumeUpdate) (*metalv1.Volume, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if change.StoragePool != nil {
		if err := m.startCopy(ctx, id, change); err != nil {
			return nil, err
		}
		return m.Get(ctx, id)
	}
	before, err := m.Get(ctx, id)
	if err != nil {
		return nil, err
	}
	sizeMiB := cmp.Or(change.SizeMiB, before.SizeMiB)
	if errs := validate(sizeMiB, before.SizeMiB, change.Manifest); len(errs) > 0 {
		return nil, &vm.InvalidError{Errors: errs}
	}
	if before.State == metalv1.VolumeMigrating { // its reservation may be about to be released
		return nil, conflictf("volume %s is being migrated with its virtual machine", id)
	}
	if before.StoragePool == "" {
		if err := m.Files.Reserve(ctx, id, sizeMiB<<20); err != nil {
			return nil, err
		}
	}
	err = m.update(ctx, id, func(tx store.Tx, r *vm.VolumeRecord) error {
		if r.Spec.State != metalv1.VolumeReady {
			return conflictf("volume %s is %s, not ready", id, r.Spec.State)
		}
		r.Spec.SizeMiB = sizeMiB
		r.Spec.Manifest = cmp.Or(change.Manifest, r.Spec.Manifest)
		return vm.UpdateAttachment(tx, r)
	})
	if err != nil {
		return nil, errors.Join(err, m.matchRecord(ctx, id))
	}
	return m.Get(ctx, id)
}

// Delete marks a detached volume for deletion. move must be that of the volume, so that a request that was
// meant for a spare copy cannot delete the only one.
func (m *Manager) Delete(ctx context.Context, id, move string) error {
	return m.update(headroom.Allow(ctx), id, func(_ store.Tx, r *vm.VolumeRecord) error {
		if err := cmp.Or(checkDetached(r), checkMove(r, move)); err != nil {
			return err
		}
		r.Spec.State = metalv1.VolumeDeleting
		return nil
	})
}

func checkDetached(r *vm.VolumeRecord) error {
	if r.Spec.VM != "" {
		return conflictf("volume %s is attached to virtual machine %s; detach it first", r.Name, r.Spec.VM)
	}
	return nil
}

func checkMove(r *vm.VolumeRecord, move string) error {
	if r.Spec.Move != move {
		return conflictf("volume %s is %s, and its move is %q, not %q", r.Name, r.Spec.State, r.Spec.Move, move)
	}
	return nil
}
