package controller

import (
	"errors"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

// rollBack returns a tenant's objects and records to an earlier snapshot, as restoring a copy of the
// database would. The set of objects must be the same.
func (r *env) rollBack(old *cluster.Snapshot) {
	r.Helper()
	r.whileStopped(func() {
		r.update(func(tx store.Tx) error {
			errs := []error{
				overwrite(tx, cloud.Tenants, old.Tenant),
				overwrite(tx, cloud.NodeGroups, old.Groups...),
				overwrite(tx, cloud.Machines, old.Machines...),
				cluster.RemovalsRecord.Write(tx, old.Tenant.UID, old.Removals),
				cluster.RolloutRecord.Write(tx, old.Tenant.UID, old.Rollout),
				cluster.SequenceRecord.Write(tx, old.Tenant.UID, old.Sequence),
			}
			return errors.Join(errs...)
		})
	})
}

func overwrite[S, T any](tx store.Tx, kind store.Type[S, T], objects ...*store.Resource[S, T]) error {
	for _, old := range objects {
		current, err := kind.Get(tx, old.Name)
		if err != nil {
			return err
		}
		current.Spec = old.Spec
		current.Status = old.Status
		if err := kind.Update(tx, current); err != nil {
			return err
		}
	}
	return nil
}

// untilCondition waits until a condition of the tenant prod is True and its message contains text.
func (r *env) untilCondition(kind, text string) {
	r.Helper()
	r.until(kind+" mentions "+text, func() bool {
		c := cluster.Condition(r.snapshot("prod").Tenant.Status.Conditions, kind)
		return c.Status == meta.ConditionTrue && strings.Contains(c.Message, text)
	})
}

// expectUndisturbed fails if any machine is reconfigured, rebooted or reset during f or the next minute.
func (r *env) expectUndisturbed(f func()) {
	r.Helper()
	disturbances := func() (n int) {
		for _, m := range r.sim.Machines() {
			s := m.State()
			n += s.Applies + s.Boots + s.Resets
		}
		return n
	}
	before := disturbances()
	f()
	<-time.After(time.Minute)
	if after := disturbances(); after != before {
		r.Fatalf("machines were changed %d times: %s", after-before, r)
	}
}

func TestRolledBackUpgradeIsNotUndone(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(2)
		r.createTenantAt("prod", "1.12.6", "1.34.0", 1, 1)
		r.until("prod is active", r.settled("prod", 2))
		backup := r.snapshot("prod")
		upgraded := func() bool {
			return r.settled("prod", 2)() && r.upToDate("prod") && r.snapshot("prod").At("w-0").Status.KubernetesVersion == "1.35.0"
		}
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = "1.35.0" })
		r.until("prod is upgraded", upgraded)

		r.expectUndisturbed(func() {
			r.rollBack(backup)
			r.untilFinding(prodReference, meta.DifferenceChanged, "1.35.0")

			r.decide(prodReference, meta.ResolutionEnforce)
			r.untilCondition(cloudv1.ConditionUpdating, "set kubernetesVersion to 1.35.0")

			r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = "1.35.0" })
			r.until("prod is ready again", upgraded)
		})
	})
}

func TestRolledBackScaleDownWipesNothingUntilResumed(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(2)
		r.createTenant("prod", 1, 1)
		r.until("prod is active", r.settled("prod", 2))
		worker := r.simulated(r.snapshot("prod").At("w-0"))
		worker.PowerOff()
		r.until("the worker is unreachable", func() bool { return cluster.Disconnected(r.snapshot("prod").At("w-0")) })
		r.scale("prod", "w", 0)
		r.until("the removal waits", func() bool { return r.snapshot("prod").Removals.Has("w-0") })
		backup := r.snapshot("prod")
		r.scale("prod", "w", 1)
		r.until("the removal is canceled", func() bool { return !r.snapshot("prod").Removals.Has("w-0") })
		worker.PowerOn()
		r.until("prod is ready", r.settled("prod", 2))

		r.expectUndisturbed(func() {
			r.rollBack(backup)
			r.untilFinding(prodReference, meta.DifferenceChanged, "removal of w-0")
		})
		// Detecting the rollback must not erase its evidence.
		r.expectUndisturbed(func() {
			r.rollBack(backup)
			r.untilFinding(prodReference, meta.DifferenceChanged, "removal of w-0")
		})
		r.decide(prodReference, meta.ResolutionEnforce)
		r.until("the worker is removed", r.settled("prod", 1))
	})
}

func TestRollbackToTheSameStateResumesByItself(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(1)
		r.createTenant("prod", 1, 0)
		r.until("prod is active", r.settled("prod", 1))
		r.until("the state is numbered", func() bool { return r.snapshot("prod").Sequence.Number > 0 })
		backup := r.snapshot("prod")
		for _, paused := range []bool{true, false} {
			number := r.snapshot("prod").Sequence.Number
			r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Paused = paused })
			r.until("the change is numbered", func() bool { return r.snapshot("prod").Sequence.Number > number })
		}
		r.until("prod is ready", r.settled("prod", 1))

		r.rollBack(backup)
		r.until("prod has caught up", func() bool {
			return r.snapshot("prod").Sequence.Number > backup.Sequence.Number && r.settled("prod", 1)()
		})
	})
}

func TestRolloutDoesNotRenameAMachine(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		patch := cloudv1.InlinePatch{Name: "name", Patch: `{apiVersion: v1alpha1, kind: HostnameConfig, auto: "off", hostname: one}`}
		r.createListedTenant("prod", r.addHardware(1, ""), nil, patch)
		r.until("prod is active", r.settled("prod", 1))

		r.expectUndisturbed(func() {
			r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ConfigPatches = nil })
			r.untilCondition(cloudv1.ConditionUpdating, "would lose the name one")
			r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ConfigPatches = []cloudv1.InlinePatch{patch} })
			r.until("prod is ready again", r.settled("prod", 1))
		})
	})
}
