package controller_test

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/metal/controller"
	"freehold.dev/freehold/internal/metal/metaltest"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// daemon runs the controller under a real reconcile.Manager on a simulated host.
type daemon struct {
	*vm.Manager
	host *metaltest.Host
	c    *controller.Controller
}

func startDaemon(t *testing.T) *daemon {
	t.Helper()
	s := openStore(t, memoryDir(t))
	manager := reconcile.New(s, nil, prometheus.NewRegistry())
	wake := func(id string) { manager.Wake(controller.Name, id) }
	d := &daemon{host: metaltest.New()}
	ports := d.host.Ports(wake)
	d.c = controller.New(controller.Config{Store: s, Ports: ports, Wake: wake, UIDBase: uidBase})
	d.Manager = vm.NewManager(vm.ManagerConfig{Store: s, Host: ports.Host, Guest: ports.Guest, UIDBase: uidBase, Architecture: "amd64", Wake: wake})
	if err := manager.Add(d.c.Controller()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	testkit.Run(t, manager.Run)
	return d
}

// until waits until ok accepts the record of each VM. The record of a deleted VM is nil.
func (d *daemon) until(t *testing.T, ids []string, ok func(*vm.Record) bool) {
	t.Helper()
	for _, id := range ids {
		wait.Until(t, id+" reaches the expected state", func() (*vm.Record, bool) {
			r, err := d.Get(t.Context(), id)
			if err != nil && !errors.Is(err, vm.ErrNotFound) {
				t.Fatal(err)
			}
			return r, ok(r)
		})
	}
}

func ready(state metalv1.State) func(*vm.Record) bool {
	return func(r *vm.Record) bool {
		return r != nil && r.Status.State == state && r.Status.Phase == metalv1.PhaseReady && r.Status.Generation == r.Spec.Generation &&
			r.Status.RestartGeneration == r.Spec.RestartGeneration
	}
}

func TestConcurrentLifecycles(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		d, ctx := startDaemon(t), t.Context()
		d.host.AddImage(testSpec().Image)
		ids := []string{"vm-0", "vm-1", "vm-2", "vm-3", "vm-4", "vm-5"}
		each := func(change func(id string) error) {
			t.Helper()
			var all sync.WaitGroup
			errs := make([]error, len(ids))
			for i, id := range ids {
				all.Go(func() { errs[i] = change(id) })
			}
			all.Wait()
			if err := errors.Join(errs...); err != nil {
				t.Fatal(err)
			}
		}
		each(func(id string) error { _, err := d.Create(ctx, id, testSpec()); return err })
		for step := range 2 {
			d.until(t, ids, ready(metalv1.StateRunning))
			each(func(id string) error { d.host.PowerOff(id); return nil })
			d.until(t, ids, ready(metalv1.StateStopped))
			each(func(id string) error { _, err := d.Restart(ctx, id); return err })
			d.until(t, ids, ready(metalv1.StateRunning))
			each(func(id string) error { d.host.CrashProcess(id); return nil })
			d.until(t, ids, func(r *vm.Record) bool { return r.Status.State == metalv1.StateFailed })
			each(func(id string) error { _, err := d.SetPower(ctx, id, metalv1.PowerPaused); return err })
			d.until(t, ids, ready(metalv1.StatePaused))
			each(func(id string) error { _, err := d.SetPower(ctx, id, metalv1.PowerRunning); return err })
			each(func(id string) error {
				_, _, err := d.SetMetadata(ctx, id, map[string]string{"step": fmt.Sprint(step)})
				return err
			})
		}
		d.until(t, ids, ready(metalv1.StateRunning))
		records, err := d.List(ctx)
		if err != nil {
			t.Fatal(err)
		}
		each(func(id string) error { return d.Delete(ctx, id) })
		d.until(t, ids, func(r *vm.Record) bool { return r == nil })
		for _, r := range records {
			if left := d.host.Resources(r.Name, r.Spec.Slot); len(left) > 0 {
				t.Errorf("left: %v", left)
			}
		}
		if v := d.host.Violations(); len(v) > 0 {
			t.Fatalf("invariant violations: %v", v)
		}
	})
}

// BenchmarkIdle measures a pass over a converged VM, which runs once a minute per VM.
func BenchmarkIdle(b *testing.B) {
	s := openStore(b, b.TempDir())
	defer s.Close()
	r := newFixtureWithStore(b, s)
	const vms = 200
	for i := range vms {
		r.create(fmt.Sprint("vm-", i), testSpec())
	}
	r.settle()
	r.host.FinishDownloads()
	r.settle()
	i := 0
	for b.Loop() {
		if _, err := r.c.Reconcile(b.Context(), fmt.Sprint("vm-", i%vms)); err != nil {
			b.Fatal(err)
		}
		i++
	}
	perMinute := b.Elapsed() / time.Duration(max(b.N, 1)) * vms
	b.ReportMetric(100*float64(perMinute)/float64(time.Minute), "%core/200vms")
}
