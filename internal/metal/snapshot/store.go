package snapshot

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"time"
	"uuid"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/snapshot/s3"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
)

// Disks seals the disks of VMs.
type Disks interface {
	Lookup(ctx context.Context, id string) (vm.Disk, error)
	Seal(ctx context.Context, id, dir string) (storage.Sealed, error)
}

// Config configures a Store. Fields without a default are required.
type Config struct {
	Store store.Store
	// Dir holds the snapshots. It must be a sibling of the images and vms directories, because
	// backing file paths are relative.
	Dir string
	// GID is the group of all VM processes.
	GID    int
	Disks  Disks
	Images vm.Images
	Pool   *storage.Pool
	// Exclusive runs f while holding the VM's lock.
	Exclusive func(ctx context.Context, id string, f func(context.Context) error) error
	// WhileFrozen runs f and reports whether the guest's file systems were frozen during the call. It
	// must be called inside Exclusive.
	WhileFrozen func(ctx context.Context, id string, f func() error) (bool, error)
	Logger      *slog.Logger

	// Backoff is the initial delay between attempts of an S3 request (default 1 s).
	Backoff time.Duration
	S3      s3.Client
	// Now is the clock (default time.Now).
	Now func() time.Time
}

// Store creates, stages and uploads snapshots.
//
// Each snapshot is a directory. Create seals the disk and hard-links its layers into the directory,
// which fixes the point in time. Reconcile then converts them to standalone compressed files and
// uploads those on request. Work that was not recorded before a crash is repeated.
type Store struct {
	Config

	creating    sync.Map // set of the snapshot IDs with a Create call in progress
	unconfirmed sync.Map // set of the upload IDs whose completion request had an unknown outcome

	mu            sync.Mutex
	working       map[string]context.CancelCauseFunc // snapshots being staged or uploaded
	stageFailures map[string]int                     // consecutive failures, by snapshot ID
}

const (
	retention           = 48 * time.Hour // of an unused snapshot
	workers             = 4
	maxRequestAttempts  = 3
	maxStageAttempts    = 5 // limited because each attempt copies a whole disk
	sealingPollInterval = time.Minute
	imagePollInterval   = 5 * time.Second
)

var errDeleted = errors.New("the snapshot is being deleted")

// New returns a Store. It removes snapshots whose creation was interrupted.
func New(ctx context.Context, c Config) (*Store, error) {
	c.Backoff = cmp.Or(c.Backoff, time.Second)
	if c.Now == nil {
		c.Now = time.Now
	}
	s := &Store{Config: c, working: map[string]context.CancelCauseFunc{}, stageFailures: map[string]int{}}
	if err := os.MkdirAll(c.Dir, 0o711); err != nil {
		return nil, fmt.Errorf("create snapshot directory: %w", err)
	}
	return s, s.recover(ctx)
}

func (s *Store) recover(ctx context.Context) error {
	var records []*Record
	err := s.Store.View(ctx, func(r store.Reader) (err error) {
		records, _, err = Records.List(r, store.Query{Kind: Records.Kind.Name})
		return err
	})
	if err != nil {
		return fmt.Errorf("list snapshots: %w", err)
	}
	known := map[string]bool{}
	for _, r := range records {
		if r.Status.Phase == Sealing {
			if err := s.remove(ctx, r.Name); err != nil {
				return fmt.Errorf("remove incomplete snapshot %s: %w", r.Name, err)
			}
			continue
		}
		known[r.Name] = true
		reserved := fsutil.Allocated(s.dir(r.Name))
		if r.Status.Phase == Staging {
			// The chain depends on its image, so pin the image before it can be pruned.
			files, err := s.Images.Ensure(ctx, r.Spec.Image, ownerKey(r.Name))
			if err != nil {
				s.Logger.Warn("failed to pin snapshot image", slog.String("snapshot", r.Name), slog.Any("error", err))
			} else {
				reserved += fsutil.Allocated(files.RootFS)
			}
			reserved *= 2 // matches the reservation in seal
		}
		s.Pool.Set(ownerKey(r.Name), reserved)
	}
	entries, err := os.ReadDir(s.Dir)
	for _, f := range entries {
		if !known[f.Name()] {
			err = errors.Join(err, os.RemoveAll(filepath.Join(s.Dir, f.Name())))
		}
	}
	return err
}

// Controller returns the registration for the reconcile manager. Its keys are snapshot IDs.
func (s *Store) Controller() reconcile.Controller {
	return reconcile.Controller{
		Name: "metal-snapshots", Sources: []reconcile.Source{{Query: store.Query{Kind: Records.Kind.Name}}},
		Reconciler: s, Workers: workers,
	}
}

// Create snapshots a VM's disk and returns once the snapshot is durable. It can return
// vm.ErrNotFound, vm.ErrConflict, vm.ErrInsufficientCapacity or, if memory is set,
// ErrNotImplemented.
func (s *Store) Create(ctx context.Context, vmID string, memory bool) (metalv1.Snapshot, error) {
	if memory {
		return metalv1.Snapshot{}, ErrNotImplemented
	}
	r := &Record{Name: uuid.New().String(), Finalizers: []string{finalizer}}
	s.creating.Store(r.Name, true)
	defer s.creating.Delete(r.Name)
	err := s.Store.Update(ctx, func(tx store.Tx) error {
		source, err := vm.Records.Get(tx, vmID)
		if errors.Is(err, store.ErrNotFound) {
			return vm.ErrNotFound
		}
		if err != nil {
			return err
		}
		if err := vm.CheckMutable(source); err != nil {
			return err
		}
		if source.Spec.StoragePool != "" {
			const message = "the boot disk is in a shared storage pool; clone the virtual machine into a local pool first"
			return &vm.RejectedError{Err: vm.ErrConflict, Message: message}
		}
		r.Spec = Source{VM: vmID, Image: source.Spec.Image}
		r.Status = State{Phase: Sealing, Status: metalv1.SnapshotStaged, UsedAt: s.Now().UTC()}
		fresh := *r
		if err := Records.Create(tx, &fresh); err != nil {
			return err
		}
		*r = fresh
		return nil
	})
	if err != nil {
		return metalv1.Snapshot{}, err
	}
	if err := s.seal(ctx, r); err != nil {
		return metalv1.Snapshot{}, errors.Join(err, s.remove(context.WithoutCancel(ctx), r.Name))
	}
	return view(r), nil
}

// seal links the VM's disk and boot files into the snapshot's directory and moves r to Staging.
func (s *Store) seal(ctx context.Context, r *Record) error {
	disk, err := s.Disks.Lookup(ctx, r.Spec.VM)
	if errors.Is(err, vm.ErrNotFound) {
		return &vm.RejectedError{Err: vm.ErrConflict, Message: "the virtual machine has no disk yet; retry after its disk phase"}
	}
	if err != nil {
		return err
	}
	files, err := s.Images.Ensure(ctx, r.Spec.Image, ownerKey(r.Name))
	if errors.Is(err, image.ErrFetching) {
		return &vm.RejectedError{Err: vm.ErrConflict, Message: "the virtual machine's image is being downloaded; retry when the download finishes"}
	}
	if err != nil {
		return err
	}
	// Staging needs space for both a flattened copy and its compressed form.
	if err := s.Pool.Reserve(ctx, ownerKey(r.Name), 2*(disk.UsedBytes+fsutil.Allocated(files.RootFS))); err != nil {
		return explainCapacity(err)
	}
	dir := s.dir(r.Name)
	if err := fsutil.EnsureDir(dir, 0o710, s.GID); err != nil {
		return fmt.Errorf("create snapshot directory: %w", err)
	}
	r.Status.Artifacts = []artifactState{{Name: rootfs}}
	for _, a := range []struct{ name, path string }{{kernel, files.Kernel}, {initrd, files.Initrd}} {
		if a.path == "" {
			continue
		}
		if err := os.Link(a.path, filepath.Join(dir, a.name)); err != nil {
			return fmt.Errorf("add %s to the snapshot: %w", a.name, err)
		}
		r.Status.Artifacts = append(r.Status.Artifacts, artifactState{Name: a.name})
	}
	err = s.Exclusive(ctx, r.Spec.VM, func(ctx context.Context) (err error) {
		var sealed storage.Sealed
		r.Status.Frozen, err = s.WhileFrozen(ctx, r.Spec.VM, func() (err error) {
			sealed, err = s.Disks.Seal(ctx, r.Spec.VM, dir)
			return err
		})
		if err == nil {
			r.Status.Chain = &Chain{File: filepath.Base(sealed.Path), UID: sealed.Owner.UID, GID: sealed.Owner.GID}
		}
		return err
	})
	if err != nil {
		return explainCapacity(err)
	}
	r.Status.Phase = Staging
	return s.Store.Update(context.WithoutCancel(ctx), func(tx store.Tx) error {
		fresh := *r
		if err := Records.Update(tx, &fresh); err != nil {
			return err
		}
		*r = fresh
		return nil
	})
}

// explainCapacity adds a message for clients to a capacity error.
func explainCapacity(err error) error {
	if errors.Is(err, vm.ErrInsufficientCapacity) {
		return &vm.RejectedError{Err: vm.ErrInsufficientCapacity, Message: "insufficient storage for the snapshot; delete unused snapshots or free space"}
	}
	return err
}

// Get returns a snapshot, or ErrNotFound.
func (s *Store) Get(ctx context.Context, id string) (metalv1.Snapshot, error) {
	var r *Record
	err := s.Store.View(ctx, func(reader store.Reader) (err error) {
		r, err = getVisible(reader, id)
		return err
	})
	if err != nil {
		return metalv1.Snapshot{}, err
	}
	return view(r), nil
}

// getVisible returns a record, or ErrNotFound if the snapshot is being created or deleted.
func getVisible(reader store.Reader, id string) (*Record, error) {
	r, err := Records.Get(reader, id)
	hidden := err == nil && (r.Deleting() || r.Status.Phase == Sealing)
	if hidden || errors.Is(err, store.ErrNotFound) {
		return nil, ErrNotFound
	}
	return r, err
}

// Upload starts a background upload. A request with the same upload IDs resumes it with the new
// URLs; one with different IDs returns ErrInUse while an upload is in progress. Upload can also
// return ErrNotFound and ErrInvalidUpload.
func (s *Store) Upload(ctx context.Context, id string, u metalv1.SnapshotUpload) (metalv1.Snapshot, error) {
	if err := validate(u); err != nil {
		return metalv1.Snapshot{}, err
	}
	var r *Record
	err := s.Store.Update(ctx, func(tx store.Tx) (err error) {
		if r, err = getVisible(tx, id); err != nil {
			return err
		}
		if err := startUpload(&r.Status, u); err != nil {
			return err
		}
		r.Status.UsedAt = s.Now().UTC()
		return Records.Update(tx, r)
	})
	if err != nil {
		return metalv1.Snapshot{}, err
	}
	return view(r), nil
}

// Delete removes a snapshot. It returns ErrNotFound, or ErrInUse during an upload.
func (s *Store) Delete(ctx context.Context, id string) error {
	err := s.Store.Update(headroom.Allow(ctx), func(tx store.Tx) error {
		r, err := getVisible(tx, id)
		if err != nil {
			return err
		}
		if r.Status.Status == metalv1.SnapshotUploading {
			return ErrInUse
		}
		_, err = tx.Delete(Records.Kind.Name, id, 0)
		return err
	})
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if cancel := s.working[id]; cancel != nil {
		cancel(errDeleted)
	}
	return nil
}

func (s *Store) load(ctx context.Context, id string) (r *Record, err error) {
	err = s.Store.View(ctx, func(reader store.Reader) (err error) {
		r, err = Records.Get(reader, id)
		return err
	})
	return r, err
}

// updateState applies f in a transaction. It returns errDeleted if the snapshot is being deleted.
func (s *Store) updateState(ctx context.Context, id string, f func(*State)) error {
	return s.Store.Update(ctx, func(tx store.Tx) error {
		r, err := Records.Get(tx, id)
		if err != nil {
			return err
		}
		if r.Deleting() {
			return errDeleted
		}
		f(&r.Status)
		return Records.Update(tx, r)
	})
}

// remove deletes the files before the record, so that a crash cannot orphan them.
func (s *Store) remove(ctx context.Context, id string) error {
	if err := os.RemoveAll(s.dir(id)); err != nil {
		return fmt.Errorf("remove snapshot files: %w", err)
	}
	if err := fsutil.Sync(s.Dir); err != nil {
		return fmt.Errorf("sync snapshot directory: %w", err)
	}
	if err := s.Images.Release(ctx, ownerKey(id)); err != nil {
		return err
	}
	s.Pool.Release(ownerKey(id))
	s.mu.Lock()
	delete(s.stageFailures, id)
	s.mu.Unlock()
	return s.Store.Update(headroom.Allow(ctx), func(tx store.Tx) error {
		r, err := Records.Get(tx, id)
		if errors.Is(err, store.ErrNotFound) {
			return nil
		}
		if err != nil {
			return err
		}
		if len(r.Finalizers) > 0 {
			r.Finalizers = nil
			if err := Records.Update(tx, r); err != nil {
				return err
			}
		}
		_, err = tx.Delete(Records.Kind.Name, id, 0)
		if errors.Is(err, store.ErrNotFound) { // removing the finalizer already deleted it
			return nil
		}
		return err
	})
}

func (s *Store) dir(id string) string { return filepath.Join(s.Dir, id) }

// ownerKey identifies a snapshot's image pin and storage reservation.
func ownerKey(id string) string { return "snapshot/" + id }
