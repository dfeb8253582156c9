package controller

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestReadyWaitsForInputs(t *testing.T) { inVirtualTime(t, 0, readyWaitsForInputs) }

func readyWaitsForInputs(r *env) {
	r.register(2)
	r.createTenant("prod", 1, 1)
	r.until("prod is active", r.settled("prod", 2))
	worker := r.snapshot("prod").At("w-0")
	patch := func(value string) string { return fmt.Sprintf("machine:\n  sysctls:\n    vm.swappiness: %q\n", value) }

	// write changes an input as the API does, then checks that nothing is Ready without the value.
	write := func(value string, change func(store.Tx, *cluster.Snapshot) error) {
		r.Helper()
		err := cluster.Update(r.Context(), r.store, r.snapshot("prod").Tenant, func(tx store.Tx, s *cluster.Snapshot) error {
			return errors.Join(change(tx, s), cloud.InvalidateReady(tx, "prod"))
		})
		if err != nil {
			r.Fatal(err)
		}
		r.until("everything is Ready with value "+value, func() bool {
			s := r.snapshot("prod")
			t, g, m := s.Tenant, s.Group("w"), s.At("w-0")
			ready := []bool{
				t.Status.ObservedGeneration >= t.Generation && isTrue(t.Status.Conditions, meta.ConditionReady),
				g.Status.ObservedGeneration >= g.Generation && isTrue(g.Status.Conditions, meta.ConditionReady),
				m.Status.ObservedGeneration >= m.Generation && isTrue(m.Status.Conditions, meta.ConditionReady),
			}
			for _, p := range s.Patches {
				ready = append(ready, p.Status.ObservedGeneration >= p.Generation && isTrue(p.Status.Conditions, meta.ConditionReady))
			}
			if slices.Contains(ready, true) && !r.has(worker, value) {
				r.Fatalf("Ready of tenant, group, machine and patches = %v before the worker has value %s", ready, value)
			}
			return !slices.Contains(ready, false)
		})
	}
	write("1", func(tx store.Tx, s *cluster.Snapshot) error {
		s.Tenant.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "swap", Patch: patch("1")}}
		return cloud.Tenants.Update(tx, s.Tenant)
	})
	write("2", func(tx store.Tx, _ *cluster.Snapshot) error {
		p := &cloud.ConfigPatch{Spec: cloudv1.ConfigPatchSpec{TargetRole: cloudv1.RoleWorker, Patch: patch("2")}}
		p.Name = "prod/swap"
		return cloud.ConfigPatches.Create(tx, p)
	})
	write("3", func(tx store.Tx, s *cluster.Snapshot) error {
		s.Patches[0].Spec.Patch = patch("3")
		return cloud.ConfigPatches.Update(tx, s.Patches[0])
	})
	write("3", func(store.Tx, *cluster.Snapshot) error { return nil }) // Ready recovers from a no-op.
	write("1", func(tx store.Tx, _ *cluster.Snapshot) error {
		_, err := tx.Delete(cloud.ConfigPatches.Kind.Name, "prod/swap", 0)
		return err
	})
	write("4", func(tx store.Tx, s *cluster.Snapshot) error {
		s.Group("w").Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "swap", Patch: patch("4")}}
		return cloud.NodeGroups.Update(tx, s.Group("w"))
	})
}
