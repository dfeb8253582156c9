package volume

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
)

// Receiver copies volumes that other hosts have exported.
type Receiver interface {
	DescribeVolume(ctx context.Context, id string, from metalv1.VolumeSource) (*metalv1.SourceSnapshot, error)
	// ReceiveVolume is like [migration.Peer.ReceiveFiles].
	ReceiveVolume(
		ctx context.Context, id string, from metalv1.VolumeSource, resumeToken string, files []metalv1.SourceFile, dir string,
		stored func(token string, bytes int64) error,
	) error
}

// retryInterval is the time between attempts to receive a volume.
const retryInterval = 5 * time.Second

// A detached shared volume is checked at checkInterval, or at recheckInterval after a failure.
const checkInterval, recheckInterval = 10 * time.Minute, 20 * time.Second

// errCanceled means that a volume was deleted, or its copy was canceled, during a transfer.
var errCanceled = errors.New("the transfer was canceled")

// failure is the outcome of a failed attempt to transfer a volume.
type failure struct {
	fault   *metalv1.Fault
	retryAt time.Time
}

// lastFailure returns the latest failure of the volume's transfer, or the zero value if the transfer has made progress since.
func (m *Manager) lastFailure(id string) failure {
	value, _ := m.failures.Load(id)
	last, _ := value.(failure)
	return last
}

// Controller returns the registration for the reconcile manager. Its keys are volume IDs.
func (m *Manager) Controller() reconcile.Controller {
	return reconcile.Controller{
		Name: "volume", Sources: []reconcile.Source{{Query: store.Query{Kind: vm.VolumeRecords.Kind.Name}}},
		Reconciler: m, Workers: 64, BackoffMax: time.Minute, // a transfer occupies a worker
	}
}

// Reconcile receives, copies or deletes a volume.
func (m *Manager) Reconcile(ctx context.Context, id string) (reconcile.Result, error) {
	r, err := m.load(ctx, id)
	switch {
	case errors.Is(err, vm.ErrVolumeNotFound):
		m.failures.Delete(id)
		return reconcile.Result{}, nil
	case err != nil:
		return reconcile.Result{}, fmt.Errorf("load volume: %w", err)
	case r.Spec.State == metalv1.VolumeDeleting:
		return reconcile.Result{}, m.remove(ctx, r)
	case r.Spec.State != metalv1.VolumeReceiving && r.Spec.State != metalv1.VolumeCopying:
		m.failures.Delete(id)
		return m.checkShared(ctx, r), nil
	}
	// An attempt that stored progress before it failed has queued the volume again. Wait for the retry interval anyway.
	delay := time.Until(m.lastFailure(id).retryAt)
	if delay > 0 {
		return reconcile.Result{After: delay}, nil
	}
	transfer := m.receive
	if r.Spec.State == metalv1.VolumeCopying {
		transfer = m.copyToPool
	}
	cause := transfer(ctx, r)
	if cause == nil || errors.Is(cause, errCanceled) {
		return reconcile.Result{}, nil
	}
	m.failures.Store(id, failure{fault: new(migration.FaultOf(cause)), retryAt: time.Now().Add(retryInterval)})
	return reconcile.Result{}, reconcile.RetryAfter(retryInterval, fmt.Errorf("transfer volume: %w", cause))
}

// checkShared records whether the pool of a detached shared volume has lost it. A VM reports that for its own volumes.
func (m *Manager) checkShared(ctx context.Context, r *vm.VolumeRecord) reconcile.Result {
	if r.Spec.StoragePool == "" || r.Spec.VM != "" {
		m.damage.Delete(r.Name)
		return reconcile.Result{}
	}
	switch err := m.Shared.Check(ctx, []vm.SharedDisk{sharedDisk(r, r.Spec.StoragePool)}); {
	case err == nil:
		m.damage.Delete(r.Name)
		return reconcile.Result{After: checkInterval}
	case errors.Is(err, vm.ErrVolumeUnusable):
		m.damage.Store(r.Name, new(migration.FaultOf(err)))
	}
	return reconcile.Result{After: recheckInterval}
}

func (m *Manager) remove(ctx context.Context, r *vm.VolumeRecord) error {
	id := r.Name
	m.Sender.Cancel(transferID(id))
	m.damage.Delete(id)
	m.failures.Delete(id)
	hasMoved := r.Spec.Destination != ""
	if hasMoved && r.Spec.StoragePool != "" {
		if err := m.Shared.Release(ctx, sharedDisk(r, r.Spec.StoragePool)); err != nil {
			return err
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.Files.Remove(id); err != nil {
		return err
	}
	return m.Store.Update(headroom.Allow(ctx), func(tx store.Tx) error {
		_, err := tx.Delete(vm.VolumeRecords.Kind.Name, id, 0)
		return err
	})
}

// updateTransfer applies f to a volume and forgets its last failure. It returns errCanceled if the volume's transfer
// is no longer the one in began.
func (m *Manager) updateTransfer(ctx context.Context, began *vm.VolumeRecord, f func(*vm.VolumeRecord)) error {
	err := m.update(ctx, began.Name, func(_ store.Tx, r *vm.VolumeRecord) error {
		if r.Spec.State != began.Spec.State || r.Spec.TargetStoragePool != began.Spec.TargetStoragePool {
			return errCanceled
		}
		f(r)
		return nil
	})
	if err == nil {
		m.failures.Delete(began.Name)
	}
	return err
}

// receive copies the rest of a volume from its source.
func (m *Manager) receive(ctx context.Context, r *vm.VolumeRecord) error {
	id := r.Name
	from := metalv1.VolumeSource{Move: r.Spec.Move, URL: r.Spec.SourceURL}
	export, err := m.Receiver.DescribeVolume(ctx, id, from)
	if err != nil {
		return err
	}
	if r.Spec.StoragePool != "" {
		return m.receiveShared(ctx, r, export.Files)
	}
	files := export.Files
	if len(files) == 0 || slices.ContainsFunc(files, func(f metalv1.SourceFile) bool { return !storage.IsVolumeFile(id, f.Name) }) {
		return conflictf("the source offered files that are not volume %s", id)
	}
	sealedBytes := migration.MaxWriteBytes(files[:len(files)-1])
	if err := m.Files.Reserve(ctx, id, max(r.Spec.SizeMiB<<20+sealedBytes, migration.MaxWriteBytes(files))); err != nil {
		return err
	}
	// Without this check, each attempt would fill the file system again, and pause its guests.
	if err := m.Files.CheckSpace(id, export.SizeBytes); err != nil {
		return err
	}
	stored := func(token string, bytes int64) error {
		return m.updateTransfer(ctx, r, func(r *vm.VolumeRecord) {
			progress := metalv1.VolumeProgress{Bytes: min(r.Status.Progress.Bytes+bytes, export.SizeBytes), TotalBytes: export.SizeBytes}
			r.Status = vm.VolumeTransfer{Progress: progress, ResumeToken: token}
		})
	}
	if err := m.Receiver.ReceiveVolume(ctx, id, from, r.Status.ResumeToken, files, m.Files.Dir(), stored); err != nil {
		return err
	}
	// The copy is consistent only if the source was still read-only at the end.
	if _, err := m.Receiver.DescribeVolume(ctx, id, from); err != nil {
		return err
	}
	if err := m.Files.Check(id, r.Spec.SizeMiB); err != nil {
		return err
	}
	if err := m.matchRecord(ctx, id); err != nil {
		return err
	}
	return m.updateTransfer(ctx, r, markReceived)
}

// receiveShared checks that the volume's data is in its pool rather than in the source's files.
func (m *Manager) receiveShared(ctx context.Context, r *vm.VolumeRecord, files []metalv1.SourceFile) error {
	if len(files) > 0 {
		return conflictf("the source does not have volume %s in a shared storage pool", r.Name)
	}
	if err := m.Shared.Check(ctx, []vm.SharedDisk{sharedDisk(r, r.Spec.StoragePool)}); err != nil {
		return err
	}
	return m.updateTransfer(ctx, r, markReceived)
}

func markReceived(r *vm.VolumeRecord) {
	r.Spec.State = metalv1.VolumeReceived
	r.Status = vm.VolumeTransfer{}
}
