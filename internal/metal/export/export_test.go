package export_test

import (
	"context"
	"errors"
	"iter"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/export"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/bubble"
)

var errHung = errors.New("the process is hung")

// host has the VM "a", whose disk never ends. An earlier daemon has left a view in its process.
type host struct {
	*export.Manager
	t             *testing.T
	record        vm.Record
	state         vm.InstanceState
	lock          sync.Mutex
	hasView, hung atomic.Bool
	free, readers atomic.Int64
}

func (h *host) Instances(context.Context) ([]string, error) { return []string{"a"}, nil }
func (h *host) EndFlatten(context.Context, string) error    { return nil }
func (h *host) Probe(context.Context, string) (vm.Instance, error) {
	return vm.Instance{State: h.state}, nil
}

func (h *host) OpenView(_, _ context.Context, _ string, o vm.ViewOptions) (map[int]vm.DiskView, error) {
	h.hasView.Store(true)
	if h.hung.Load() {
		return nil, errHung
	}
	return map[int]vm.DiskView{0: {Extents: h.extents}}, o.Quiesce(func() error { return nil })
}

func (h *host) CloseView(context.Context, string) error {
	if h.hung.Load() {
		return errHung
	}
	h.hasView.Store(false)
	return nil
}

func (h *host) extents(yield func(extent.Extent, error) bool) {
	h.readers.Add(1)
	defer h.readers.Add(-1)
	for e := (extent.Extent{Length: extent.BlockSize}); yield(e, nil); {
		e.Offset = e.End()
	}
}

func newHost(t *testing.T, state vm.InstanceState) *host {
	h := &host{t: t, state: state}
	h.hasView.Store(true)
	h.free.Store(100 << 20)
	record := &h.record
	record.Name = "a"
	record.Status.Checkpoint.HasDisk = true
	h.Manager, _ = export.New(t.Context(), export.Config{
		Hypervisor: h, Logger: slog.New(slog.DiscardHandler),
		Load:        func(context.Context, string) (*vm.Record, error) { return record, nil },
		ReadFile:    func(context.Context, qcow2.User, string, int64) extent.Seq { return h.extents },
		FreeBytes:   func() (int64, error) { return h.free.Load(), nil },
		WhileFrozen: func(_ context.Context, _ string, f func() error) (bool, error) { return true, f() },
		DeviceState: func(*vm.Record, string) (storage.DeviceState, error) { return storage.DeviceState{}, nil },
		Files: func(*vm.Record, string) (storage.Files, error) {
			return storage.Files{Disks: []storage.DiskFile{{Name: metalv1.BootDiskName}}}, nil
		},
		Exclusive: func(ctx context.Context, _ string, f func(context.Context) error) error {
			h.lock.Lock()
			defer h.lock.Unlock()
			return f(ctx)
		},
	})
	go h.Run(t.Context())
	h.wantIdleAfter(0)
	return h
}

func (h *host) wantIdleAfter(d time.Duration) {
	h.t.Helper()
	<-time.After(d)
	synctest.Wait()
	if h.Active("a") || h.hasView.Load() {
		h.t.Fatalf("active: %v, view: %v", h.Active("a"), h.hasView.Load())
	}
}

// read creates an export and reads one extent. The result reads another, and expects the export to have ended
// for a reason, unless that is empty.
func (h *host) read(id, restorePoint string) func(reason string) {
	h.t.Helper()
	_, createErr := h.Create(h.t.Context(), "a", id, metalv1.ExportSpec{RestorePoint: restorePoint})
	extents, err := h.ReadDisk(h.t.Context(), "a", id, metalv1.BootDiskName)
	if err != nil {
		h.t.Fatal(createErr, err)
	}
	next, stop := iter.Pull2(extents)
	h.t.Cleanup(stop)
	next()
	return func(reason string) {
		h.t.Helper()
		synctest.Wait()
		_, err, _ := next()
		if (err == nil) != (reason == "") || (err != nil && !strings.Contains(err.Error(), reason)) {
			h.t.Errorf("export %s: got %v, want the reason %q", id, err, reason)
		}
	}
}

func TestNoExportWithoutTheRecoveredState(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		h := newHost(t, vm.Absent)
		h.record.Spec.Recovering = true
		if _, err := h.Create(t.Context(), "a", "early", metalv1.ExportSpec{}); !errors.Is(err, vm.ErrConflict) {
			t.Errorf("got %v", err)
		}
	})
}

func TestStalledReadersGiveWay(t *testing.T) {
	for _, c := range []struct {
		state          vm.InstanceState
		action         vm.Action
		present, point string
		readers        int64
	}{
		{vm.Running, vm.DoPause, "", "", 2},
		{vm.Absent, vm.DoLaunch, "starting", "", 1},
		{vm.Running, vm.DoGrowLiveDisk, "growing", "", 1},
		{vm.Running, vm.DoDetachVolumes, "volumes", "", 1},
		{vm.Absent, vm.DoRestore, "restored", "restored", 0},
	} {
		bubble.Test(t, func(t *testing.T) {
			h := newHost(t, c.state)
			present, point := h.read("present", ""), h.read("point", "p")
			err := h.MakeWay(t.Context(), "a", c.action)
			if err != nil || h.readers.Load() != c.readers || h.hasView.Load() != (c.present == "") {
				t.Errorf("%s: %d readers, view %v, error %v", c.action, h.readers.Load(), h.hasView.Load(), err)
			}
			present(c.present)
			point(c.point)
		})
	}
}

func TestHungProcess(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		h := newHost(t, vm.Running)
		read := h.read("first", "")
		h.hung.Store(true)
		if err := h.MakeWay(t.Context(), "a", vm.DoKill); err != nil {
			t.Errorf("the export prevents a kill: %v", err)
		}
		read("stopping")
		if h.MakeWay(t.Context(), "a", vm.DoDetachVolumes) == nil || !h.ActivePresent("a") {
			t.Error("the disks may change although they have a view")
		}
		h.hung.Store(false)
		h.wantIdleAfter(time.Second)

		h.hung.Store(true)
		if _, err := h.Create(t.Context(), "a", "second", metalv1.ExportSpec{}); !errors.Is(err, errHung) {
			t.Errorf("got %v", err)
		}
		<-time.After(5 * time.Second)
		h.hung.Store(false)
		h.wantIdleAfter(time.Minute)
	})
}

func TestExportsEndByThemselves(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		h := newHost(t, vm.Running)
		first, second := h.read("first", ""), h.read("second", "")
		first("replaced")
		if err := h.Delete(t.Context(), "a", "first"); err != nil || !h.hasView.Load() {
			t.Errorf("deleting the replaced export closed the view of the next: %v", err)
		}
		for range 3 {
			<-time.After(9 * time.Minute)
			second("")
		}
		h.wantIdleAfter(11 * time.Minute)
		second("unused")

		third := h.read("third", "")
		h.free.Store(1 << 20)
		h.wantIdleAfter(time.Second)
		third("nearly full")
		if _, err := h.Create(t.Context(), "a", "fourth", metalv1.ExportSpec{}); !errors.Is(err, vm.ErrInsufficientCapacity) {
			t.Errorf("on a full host: %v", err)
		}
		h.state = vm.Absent
		h.read("stopped", "")("")
	})
}
