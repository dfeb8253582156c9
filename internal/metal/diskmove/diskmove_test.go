package diskmove_test

import (
	"context"
	"errors"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/diskmove"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit"
)

// host has the stopped VM "a", whose local boot disk is about to move to the pool "ceph".
type host struct {
	*vm.Manager
	t     *testing.T
	mover *diskmove.Mover
	// local and shared are the contents of the two disks.
	local, shared string
	// afterCopy runs once the pool has all data, and gives the result of the copy.
	afterCopy func() error
}

func newHost(t *testing.T) *host {
	s := testkit.Store(t, vm.Records.Kind)
	h := &host{Manager: vm.NewManager(vm.ManagerConfig{Store: s}), t: t, local: "data", afterCopy: func() error { return nil }}
	h.mover = &diskmove.Mover{
		Store: s, Disks: h, Shared: h,
		Exclusive:  func(ctx context.Context, _ string, f func(context.Context) error) error { return f(ctx) },
		EndExports: func(context.Context, string, string) error { return nil },
		Kill:       func(context.Context, string) error { return nil },
	}
	r := &vm.Record{Name: "a", Status: vm.Status{State: metalv1.StateStopped, Checkpoint: vm.Checkpoint{HasDisk: true}}}
	r.Spec.Power = metalv1.PowerStopped
	h.must(r, s.Update(t.Context(), func(tx store.Tx) error { return vm.Records.Create(tx, r) }))
	h.must(h.SetStoragePool(t.Context(), "a", "ceph"))
	return h
}

func (h *host) must(r *vm.Record, err error) *vm.Record {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
	return r
}

func (h *host) BootExtents(context.Context, *vm.Record) (extent.Seq, error) {
	return func(yield func(extent.Extent, error) bool) { yield(extent.Extent{Data: []byte(h.local)}, nil) }, nil
}

func (h *host) RemoveBootLayers(string) error {
	h.local = ""
	return nil
}

func (h *host) Opened(int) ([]int, error) { return nil, nil }

func (h *host) Replace(_ context.Context, _ vm.SharedDisk, extents extent.Seq) error {
	for e, err := range extents {
		if err != nil {
			return err
		}
		h.shared = string(e.Data)
	}
	return h.afterCopy()
}

// reconcile runs one pass, and returns the VM as the API would show it.
func (h *host) reconcile() *vm.Record {
	_, _ = h.mover.Reconcile(h.t.Context(), "a") // the overlay has the error
	r := h.must(h.Get(h.t.Context(), "a"))
	h.mover.Overlay(r)
	return r
}

func TestFormerDiskIsKeptUntilTheSwitch(t *testing.T) {
	h := newHost(t)
	h.afterCopy = func() error { return &vm.RejectedError{Err: vm.ErrStorageUnavailable, Message: "down"} }
	if r := h.reconcile(); r.Spec.StoragePool != "" || r.Status.DiskMove.Error.Message != "down" || h.local != "data" {
		t.Fatalf("after a failure, the VM is %+v and its local disk has %q", r, h.local)
	}
	if _, err := h.SetPower(t.Context(), "a", metalv1.PowerRunning); !errors.Is(err, vm.ErrConflict) {
		t.Errorf("start during the move: %v", err)
	}
	h.afterCopy = func() error { return nil }
	h.reconcile()
	if r := h.reconcile(); r.Spec.StoragePool != "ceph" || h.shared != "data" || h.local != "" {
		t.Fatalf("the VM is in %q, and the disks have %q and %q", r.Spec.StoragePool, h.local, h.shared)
	}
}

func TestCopyOfACanceledMoveIsNeverUsed(t *testing.T) {
	h := newHost(t)
	h.afterCopy = func() error {
		h.afterCopy = func() error { return nil }
		h.must(h.SetStoragePool(t.Context(), "a", ""))
		h.local = "newer"
		h.must(h.SetStoragePool(t.Context(), "a", "ceph"))
		return nil
	}
	if r := h.reconcile(); r.Spec.StoragePool != "" {
		t.Fatalf("the VM has switched to a disk with %q", h.shared)
	}
	if r := h.reconcile(); r.Spec.StoragePool != "ceph" || h.shared != "newer" {
		t.Fatalf("the VM is in %q, and the pool has %q", r.Spec.StoragePool, h.shared)
	}
}
