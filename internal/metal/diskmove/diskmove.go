// Package diskmove copies the boot disks of stopped VMs to shared storage pools.
//
// The former disk is only read. One write to the VM's record switches to the copy once it is complete, so an
// interruption loses only the progress.
package diskmove

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	retryInterval = 5 * time.Second
	// checkInterval is how often a copy checks that it is still wanted.
	checkInterval = 200 * time.Millisecond
)

var errCanceled = errors.New("the move was canceled")

// Disks has the disks of the host. See storage.Disks for the contract.
type Disks interface {
	BootExtents(ctx context.Context, r *vm.Record) (extent.Seq, error)
	RemoveBootLayers(id string) error
}

// Shared stores disks in shared pools. See shared.Disks for the contract.
type Shared interface {
	Opened(slot int) ([]int, error)
	Replace(ctx context.Context, disk vm.SharedDisk, extents extent.Seq) error
}

// Mover carries out the moves in the records of VMs. All exported fields are required.
type Mover struct {
	Store  store.Store
	Disks  Disks
	Shared Shared
	// Exclusive runs f while holding the VM's lock.
	Exclusive func(ctx context.Context, id string, f func(context.Context) error) error
	// EndExports ends the exports that read the VM's disks. It is called with that lock held.
	EndExports func(ctx context.Context, id, reason string) error
	// Kill is [vm.Hypervisor.Kill].
	Kill func(ctx context.Context, id string) error

	// states maps the ID of each VM whose disk is moving to a [metalv1.DiskMove].
	states sync.Map
}

// Controller returns the registration for the reconcile manager. Its keys are VM IDs.
func (m *Mover) Controller() reconcile.Controller {
	return reconcile.Controller{
		Name: "disk-move", Sources: []reconcile.Source{{Query: store.Query{Kind: vm.Records.Kind.Name}}},
		Reconciler: m, Workers: 64, BackoffMax: time.Minute, // a copy occupies a worker
	}
}

// Overlay adds the progress of its move to r, which must not be stored afterward.
func (m *Mover) Overlay(r *vm.Record) {
	if state, ok := m.states.Load(r.Name); ok {
		r.Status.DiskMove = state.(metalv1.DiskMove)
	}
}

// Reconcile moves a VM's boot disk, or deletes the files that a move has left on the host.
func (m *Mover) Reconcile(ctx context.Context, id string) (reconcile.Result, error) {
	r, err := vm.Load(ctx, m.Store, id)
	if err != nil && !errors.Is(err, vm.ErrNotFound) {
		return reconcile.Result{}, fmt.Errorf("load VM: %w", err)
	}
	switch {
	case errors.Is(err, vm.ErrNotFound) || r.Deleting():
		m.states.Delete(id)
		return reconcile.Result{}, nil
	case r.Spec.DiskMove.UID == "":
		m.states.Delete(id)
		return reconcile.Result{}, m.removeFormerDisk(ctx, r)
	}
	opened, err := m.Shared.Opened(r.Spec.Slot)
	if err != nil {
		return reconcile.Result{}, err
	}
	// The VM's record changes again once its guest has shut down and its writes have landed.
	if !r.Status.Stopped(r.Spec) || len(opened) > 0 {
		return reconcile.Result{After: retryInterval}, nil
	}
	err = m.move(ctx, r)
	if err == nil || errors.Is(err, errCanceled) {
		return reconcile.Result{}, nil
	}
	m.states.Store(id, metalv1.DiskMove{Error: new(migration.FaultOf(err))})
	return reconcile.Result{}, reconcile.RetryAfter(retryInterval, fmt.Errorf("move the boot disk: %w", err))
}

func (m *Mover) removeFormerDisk(ctx context.Context, began *vm.Record) error {
	if began.Spec.StoragePool == "" || !began.Spec.DiskMoved {
		return nil
	}
	return m.Exclusive(ctx, began.Name, func(ctx context.Context) error {
		// Another VM may have the ID by now.
		r, err := vm.Load(ctx, m.Store, began.Name)
		if err != nil || r.Spec.StoragePool == "" {
			return err
		}
		if err := m.Disks.RemoveBootLayers(r.Name); err != nil {
			return err
		}
		return m.update(ctx, r, func(d *vm.Desired) { d.DiskMoved = false })
	})
}

func (m *Mover) move(ctx context.Context, r *vm.Record) error {
	var source extent.Seq
	err := m.Exclusive(ctx, r.Name, func(locked context.Context) (err error) {
		if err := m.checkWanted(locked, r); err != nil {
			return err
		}
		// An interrupted launch must not start during the copy.
		if err := m.Kill(locked, r.Name); err != nil {
			return fmt.Errorf("cancel a pending launch: %w", err)
		}
		source, err = m.Disks.BootExtents(ctx, r)
		return err
	})
	if err != nil {
		return err
	}
	target, _ := vm.SharedBootDisk(r)
	target.Pool = r.Spec.DiskMove.StoragePool
	if err := m.Shared.Replace(ctx, target, m.metered(ctx, r, source)); err != nil {
		return err
	}
	return m.Exclusive(ctx, r.Name, func(ctx context.Context) error {
		if err := m.EndExports(ctx, r.Name, "the boot disk has moved to another storage pool"); err != nil {
			return err
		}
		return m.update(ctx, r, func(d *vm.Desired) {
			d.StoragePool = target.Pool
			d.DiskMove = vm.DiskMove{}
			d.DiskMoved = true
			d.Generation++
		})
	})
}

// update changes the VM's record, or returns errCanceled if its move is no longer the one in began.
func (m *Mover) update(ctx context.Context, began *vm.Record, change func(*vm.Desired)) error {
	// The move is a remedy for a full disk.
	return m.Store.Update(headroom.Allow(ctx), func(tx store.Tx) error {
		r, err := current(tx, began)
		if err != nil {
			return err
		}
		change(&r.Spec)
		return vm.Records.Update(tx, r)
	})
}

func (m *Mover) checkWanted(ctx context.Context, began *vm.Record) error {
	return m.Store.View(ctx, func(v store.Reader) error {
		_, err := current(v, began)
		return err
	})
}

// current returns the VM's record, or errCanceled if the VM is being deleted or its move is no longer the one in began.
func current(v store.Reader, began *vm.Record) (*vm.Record, error) {
	r, err := vm.Get(v, began.Name)
	switch {
	case errors.Is(err, vm.ErrNotFound):
		return nil, errCanceled
	case err != nil:
		return nil, fmt.Errorf("load VM: %w", err)
	case r.Deleting() || r.Spec.DiskMove != began.Spec.DiskMove:
		return nil, errCanceled
	}
	return r, nil
}

// metered records the progress of reading extents. It ends with errCanceled once the move is no longer wanted.
func (m *Mover) metered(ctx context.Context, r *vm.Record, extents extent.Seq) extent.Seq {
	return extent.Observe(extents, checkInterval, func(offset int64) error {
		m.states.Store(r.Name, metalv1.DiskMove{Progress: metalv1.VolumeProgress{Bytes: offset, TotalBytes: r.Spec.DiskMiB << 20}})
		return m.checkWanted(ctx, r)
	})
}
