package controller

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestIdleTenantsAreNotReconciled(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		fixture := newFixture(t)
		applier := newFakeApplier(fixture, 0)
		applier.manager = reconcile.New(fixture.store, nil, nil)
		handle, controllers := build(applier.manager, fixture.config(applier))
		t.Cleanup(handle.Close)
		var reconciles atomic.Int64
		for i, c := range controllers {
			controllers[i].Reconciler = reconcile.Func(func(ctx context.Context, key string) (reconcile.Result, error) {
				reconciles.Add(1)
				return c.Reconciler.Reconcile(ctx, key)
			})
		}
		runControllers(t, applier.manager, controllers...)
		r := &env{T: t, store: fixture.store, sim: fixture.sim, timeout: virtualTimeout}
		r.update(func(tx store.Tx) error {
			return cloud.Tenants.Create(tx, &cloud.Tenant{Name: "no-groups"})
		})
		r.createTenant("empty-groups", 0, 0)
		r.createTenant("starved", 1, 0)

		<-time.After(time.Minute)
		if reconciles.Swap(0) == 0 {
			t.Fatal("new tenants were not reconciled")
		}
		<-time.After(2 * time.Hour)
		if n := reconciles.Load(); n != 0 {
			t.Errorf("%d reconciles at rest, want 0", n)
		}

		r.register(1)
		r.until("a new machine wakes the starved tenant", r.settled("starved", 1))
		r.createTenant("next", 1, 0)
		r.until("next is starved", func() bool { return allocate.Starved(r.snapshot("next")) })
		r.delete(cloud.Tenants.Kind.Name, "starved")
		r.until("a released machine wakes the next tenant", r.settled("next", 1))
	})
}

// No event marks the end of a step's settle time, so the tenant must be requeued despite the error.
func TestRolloutFinishesWhileNotRenderable(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(2)
		r.createTenant("prod", 1, 1)
		r.until("prod is active", r.settled("prod", 2))
		g, worker := r.snapshot("prod").Group("w"), r.snapshot("prod").At("w-0")
		g.Spec.ProviderClass = "unknown"
		r.update(func(tx store.Tx) error { return cloud.NodeGroups.Update(tx, g) })
		r.until("prod is not renderable", r.notApplied("prod", "RenderFailed", "unknown"))
		<-time.After(10 * time.Minute) // Let earlier requeues expire.
		r.patch("prod", "7")
		r.until("the rollout has finished", func() bool { return r.has(worker, "7") && len(r.snapshot("prod").Rollout.Steps) == 0 })
	})
}
