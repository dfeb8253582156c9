//go:build integration

package controller

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

// activeProd creates the tenant prod with spare machines in the pool, and waits for it.
func (r *env) activeProd(controlPlanes, workers, spare int) *cluster.Snapshot {
	r.Helper()
	r.register(controlPlanes + workers + spare)
	r.createTenant("prod", controlPlanes, workers)
	r.until("prod is active", r.settled("prod", controlPlanes+workers))
	return r.snapshot("prod")
}

func (r *env) unplug(m *cloud.Machine) {
	r.Helper()
	r.inject(m, talosim.Fault{Kind: talosim.NetworkRefuse})
}

// editAndDelete changes a machine's metadata and deletes it in one transaction.
func (r *env) editAndDelete(m *cloud.Machine, edit func(*cloud.Machine)) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, m.Name)
		if err != nil {
			return err
		}
		gone := m.Deleting()
		edit(m)
		if err := cloud.Machines.Update(tx, m); err != nil || gone {
			return err
		}
		_, err = tx.Delete(cloud.Machines.Kind.Name, m.Name, 0)
		return err
	})
}

func (r *env) forceDelete(m *cloud.Machine) {
	r.Helper()
	r.editAndDelete(m, func(m *cloud.Machine) { m.Annotations[cloudv1.AnnotationForceDelete] = "true" })
}

func (r *env) unbound(m *cloud.Machine) func() bool {
	return func() bool {
		s := r.snapshot("prod")
		return s == nil || s.Machine(m.Name) == nil
	}
}

func (r *env) setPaused(paused bool) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		t, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		t.Spec.Paused = paused
		return cloud.Tenants.Update(tx, t)
	})
}

func (r *env) nodeExists(m *cloud.Machine) bool {
	r.Helper()
	return r.kubeAPI().Do(http.MethodGet, "/api/v1/nodes/"+cluster.NodeName(m), nil).Status != http.StatusNotFound
}

func TestForceDoesNotContactMachine(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(1, 2, 0)
		forced, surplus := s.At("w-0"), s.At("w-1")
		r.forceDelete(forced)
		r.scale("prod", "w", 0)
		r.until("the reset is reported", r.notApplied("prod", "Resetting", "w-1"))
		r.until("both are removed", r.settled("prod", 1))
		if r.simulated(forced).Config() == nil || r.simulated(surplus).Config() != nil {
			r.Error("want only the machine that was scaled down to be reset")
		}
		if r.nodeExists(surplus) {
			r.Error("the Node of the reset machine still exists")
		}
	})
}

func TestScaleUpCancelsRemoval(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(3, 2, 2)
		r.unplug(s.At("cp-1"))
		r.unplug(s.At("w-0"))
		r.update(func(tx store.Tx) error {
			m, err := cloud.Machines.Get(tx, s.At("cp-2").Name)
			if err != nil {
				return err
			}
			m.Annotations[cloudv1.AnnotationDeleteMachine] = "true"
			return cloud.Machines.Update(tx, m)
		})
		r.scale("prod", "cp", 2)
		r.scale("prod", "w", 1)
		r.until("both removals wait", func() bool {
			return r.notApplied("prod", "RemovalBlocked", "cp-2")() && r.notApplied("prod", "RemovalBlocked", "w-0")()
		})
		r.scale("prod", "cp", 3)
		r.scale("prod", "w", 2)
		r.until("they are canceled", func() bool { return len(r.snapshot("prod").Removals.Entries) == 0 })
		r.clear(s.At("cp-1"))
		r.clear(s.At("w-0"))
		r.until("prod is active", r.settled("prod", 5))
		if slices.ContainsFunc(s.Machines, func(m *cloud.Machine) bool { return r.unbound(m)() }) {
			r.Error("a machine was replaced")
		}
	})
}

func TestPausedTenantIsOnlyObserved(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(1, 2, 0)
		paused := func() bool { return isTrue(r.snapshot("prod").Tenant.Status.Conditions, cloudv1.ConditionPaused) }
		r.setPaused(true)
		r.patch("prod", "7")
		r.scale("prod", "w", 1)
		r.until("the pause is reported", paused)
		r.unplug(s.At("w-1"))
		r.clear(s.At("w-1"))
		start := time.Now()
		r.until("a virtual minute has passed", func() bool { return time.Since(start) > time.Minute })
		for _, m := range s.Machines {
			if r.has(m, "7") || r.simulated(m).Config() == nil {
				r.Errorf("%s was changed", cluster.Slot(m))
			}
		}
		r.setPaused(false)
		r.until("the changes are made", func() bool { return r.settled("prod", 2)() && r.has(s.At("w-0"), "7") && !paused() })
		r.setPaused(true)
		r.delete(cloud.Tenants.Kind.Name, "prod")
		r.until("the paused tenant is deleted", func() bool { return r.snapshot("prod") == nil && r.idle() })
	})
}

// crashingStore loses every write once crashed returns true.
type crashingStore struct {
	store.Store
	crashed func() bool
}

func (s crashingStore) Update(ctx context.Context, f func(store.Tx) error) error {
	if s.crashed() {
		return errors.New("the server has crashed")
	}
	return s.Store.Update(ctx, f)
}
