package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/join"
	"freehold.dev/freehold/internal/cloud/controller/manifest"
	"freehold.dev/freehold/internal/cloud/controller/provision"
	"freehold.dev/freehold/internal/cloud/controller/removal"
	"freehold.dev/freehold/internal/cloud/controller/rollout"
	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// tenantReconciler sequences the steps of the tenant controller and stores their conditions.
type tenantReconciler struct {
	Config
	started     time.Time
	remover     removal.Remover
	joiner      join.Joiner
	updater     rollout.Updater
	manifests   manifest.Syncer
	provisioner provision.Provisioner

	// starved is the set of names of the tenants to wake when a machine becomes available.
	starved sync.Map
}

// Reconcile advances one tenant.
func (r *tenantReconciler) Reconcile(ctx context.Context, name string) (reconcile.Result, error) {
	s, err := cluster.Load(ctx, r.Store, name)
	if errors.Is(err, store.ErrNotFound) {
		r.starved.Delete(name)
		r.joiner.Forget(name)
		return reconcile.Result{}, nil
	}
	if err != nil {
		return reconcile.Result{}, err
	}
	var result, joined cluster.Result
	err = panics.Catch(func() (err error) {
		if !s.Tenant.Deleting() && !s.Paused() {
			// This also runs during an apply, which may be waiting for an unrelated machine.
			var next *cluster.Snapshot
			if next, joined, err = r.joiner.Step(ctx, s); err != nil {
				return err
			}
			s = next
		}
		switch {
		case s.Apply.Run != nil:
			result, err = r.provisioner.Monitor(ctx, s)
		case s.Tenant.Deleting():
			result, err = r.tearDown(ctx, s)
		case s.Paused():
			result = cluster.NotApplied(cluster.ReasonPaused, cluster.ErrPaused.Error(), 0)
		default:
			result, err = r.converge(ctx, s)
		}
		return err
	})
	if panics.From(err) != nil {
		result = cluster.NotApplied(cloudv1.ReasonInternalError, cluster.PanicMessage, 0)
	}
	if result.After = cluster.Sooner(result.After, joined.After); len(result.Conditions) > 0 {
		result.Conditions = append(slices.Concat(result.Conditions, joined.Conditions), pausedCondition(s), endpointCondition(s))
	}
	if len(s.Machines) > 0 || s.Apply.Run != nil || !provision.Destroyed(s) {
		result.After = cluster.Sooner(result.After, r.Timing.Resync)
	}
	return reconcile.Result{After: result.After}, errors.Join(err, r.report(ctx, s, result.Conditions))
}

func pausedCondition(s *cluster.Snapshot) meta.Condition {
	var message string
	if s.Paused() {
		message = cluster.ErrPaused.Error()
	}
	return cluster.Abnormal(cloudv1.ConditionPaused, cluster.ReasonPaused, message, "Resumed")
}

func endpointCondition(s *cluster.Snapshot) meta.Condition {
	warning := cloud.EndpointWarning(s.Tenant, s.Desired(cloudv1.RoleControlPlane))
	return cluster.Abnormal(cloudv1.ConditionEndpointNotRedundant, "DerivedEndpoint", warning, "AsExpected")
}

func (r *tenantReconciler) converge(ctx context.Context, s *cluster.Snapshot) (cluster.Result, error) {
	s, err := r.remover.Release(ctx, s)
	if err != nil {
		return cluster.Result{}, err
	}
	if s, err = r.allocate(ctx, s); err != nil {
		return cluster.Result{}, err
	}
	nodeRetry, err := r.remover.DeleteStaleNodes(ctx, s)
	if err != nil {
		return cluster.Result{}, err
	}
	var constraints provision.Constraints
	if len(s.Removals.Entries) > 0 {
		if constraints.RemovalBlockers, err = r.remover.Prepare(ctx, s); err != nil {
			return cluster.Result{}, err
		}
		bound := len(s.Machines)
		if s, err = cluster.Load(ctx, r.Store, s.Tenant.Name); err != nil {
			return cluster.Result{}, err
		}
		if len(s.Machines) != bound {
			// A finalizer was removed by hand. The plan guard needs that slot on the removal list.
			return cluster.Result{After: cluster.Immediately}, nil
		}
	}
	if err = r.manifests.Baseline(ctx, s); err != nil {
		return cluster.Result{}, err
	}
	if constraints.Rollout, err = r.updater.Step(ctx, s); err != nil {
		return cluster.NotApplied(cloudv1.ReasonRolloutError, err.Error(), 0), err
	}
	unsynced := r.manifests.Sync(ctx, s, constraints.Rollout.Outdated)
	result, err := r.provisioner.Converge(ctx, s, constraints)
	if unsynced != nil {
		result.After = cluster.Sooner(result.After, r.Timing.ProbeInterval)
		if cluster.Condition(result.Conditions, cloudv1.ConditionApplied).Status == meta.ConditionTrue {
			result = result.Merge(cluster.NotApplied(cloudv1.ReasonManifestsFailed, unsynced.Error(), 0))
			result.Conditions = slices.DeleteFunc(result.Conditions, func(c meta.Condition) bool {
				return c.Type == cloudv1.ConditionApplied && c.Status == meta.ConditionTrue
			})
		}
	}
	if len(constraints.RemovalBlockers) > 0 {
		result = markResetting(result, constraints.RemovalBlockers)
		result.After = cluster.Sooner(result.After, 5*time.Second) // A reset may end without an event.
	}
	result.After = cluster.Sooner(result.After, nodeRetry)
	if removal.Releasable(s) {
		result.After = cluster.Immediately // No apply is needed, so no event would follow.
	}
	return result.Merge(constraints.Rollout.Result), err
}

// markResetting distinguishes removals that are under way from those that need attention.
func markResetting(result cluster.Result, blockers []string) cluster.Result {
	for i, c := range result.Conditions {
		if (c.Reason == cloudv1.ReasonRemovalBlocked || c.Reason == cloudv1.ReasonTeardownBlocked) && removal.OnlyResets(blockers) {
			result.Conditions[i].Reason = "Resetting"
		} else if c.Reason == cloudv1.ReasonRemovalBlocked && removal.OnlyResets(slices.DeleteFunc(slices.Clone(blockers), removal.Draining)) {
			result.Conditions[i].Reason = "Draining"
		}
	}
	return result
}

// allocate returns the snapshot after allocation.
func (r *tenantReconciler) allocate(ctx context.Context, s *cluster.Snapshot) (next *cluster.Snapshot, err error) {
	policies := allocate.PoliciesOf(s)
	if !allocate.Needed(s, r.Modules, policies) {
		return s, nil
	}
	// Subscribe before reading the pool, so that no machine registered afterward is missed.
	r.starved.Store(s.Tenant.Name, nil)
	err = r.Store.Update(ctx, func(tx store.Tx) (err error) {
		next, err = allocate.Run(tx, s.Tenant.Name, r.Modules, policies)
		if err == nil && next.Inputs() != s.Inputs() {
			return store.ErrConflict // The policies are stale.
		}
		return err
	})
	if err == nil && !allocate.Starved(next) {
		r.starved.Delete(s.Tenant.Name)
	}
	return next, err
}

// tearDown finalizes a deleted tenant: first its machines, then its state and secrets.
func (r *tenantReconciler) tearDown(ctx context.Context, s *cluster.Snapshot) (cluster.Result, error) {
	if slices.Contains(s.Tenant.Finalizers, cloudv1.FinalizerMachines) {
		cordoned := slices.ContainsFunc(s.Machines, func(m *cloud.Machine) bool { return m.Status.Drain != nil })
		waited := min(time.Since(*s.Tenant.DeletionTimestamp), time.Since(r.started))
		if cordoned && cloud.KeepsCluster(s.Tenant) && waited < r.Timing.UnreachableAfter {
			return cluster.NotApplied("Uncordoning", "waiting for Nodes to be uncordoned", 2*time.Second), nil
		}
		if !provision.Destroyed(s) && !cloud.KeepsCluster(s.Tenant) {
			s, err := r.remover.ScheduleAll(ctx, s.Tenant)
			if err != nil {
				return cluster.Result{}, err
			}
			blockers, err := r.remover.Prepare(ctx, s)
			if err != nil {
				return cluster.Result{}, err
			}
			result, err := r.provisioner.Destroy(ctx, s, blockers)
			return markResetting(result, blockers), err
		}
		if err := r.remover.ReleaseAll(ctx, s.Tenant); err != nil {
			return cluster.Result{}, err
		}
	}
	if !slices.Contains(s.Tenant.Finalizers, cloudv1.FinalizerSecrets) {
		return cluster.Result{}, nil
	}
	switch err := r.Applier.Erase(ctx, s.Tenant.UID); {
	case errors.Is(err, apply.ErrRunning):
		return cluster.Result{After: 5 * time.Second}, nil
	case err != nil:
		return cluster.Result{}, err
	}
	return cluster.Result{}, r.remover.Finalize(ctx, s.Tenant)
}

// report stores conditions, which are either empty or include Applied, together with the inputs
// that they refer to. s must be the first snapshot of the reconcile, because inputs that arrived
// later have not been through every step.
func (r *tenantReconciler) report(ctx context.Context, s *cluster.Snapshot, conditions []meta.Condition) error {
	inputs := s.Inputs()
	if cluster.Condition(conditions, cloudv1.ConditionApplied).Status == meta.ConditionTrue && allocate.Replacing(s, r.Modules) {
		inputs = "" // Between two replacements there is nothing to apply, but the tenant is not done.
	}
	updated := func(status cloudv1.TenantStatus) cloudv1.TenantStatus {
		status.ObservedInputs = inputs
		status.Conditions = cluster.WithConditions(status.Conditions, time.Now(), conditions...)
		return status
	}
	if len(conditions) == 0 || reflect.DeepEqual(s.Tenant.Status, updated(s.Tenant.Status)) {
		return nil
	}
	return cluster.Update(ctx, r.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		current.Tenant.Status = updated(current.Tenant.Status)
		return cloud.Tenants.Update(tx, current.Tenant)
	})
}

var errRollback = errors.New("dry run")

// nextRun returns the tenant's next apply, by allocating in a transaction that it rolls back.
func (r *tenantReconciler) nextRun(ctx context.Context, tenant string) (apply.Spec, error) {
	s, err := cluster.Load(ctx, r.Store, tenant)
	if err != nil {
		return apply.Spec{}, err
	}
	policies := allocate.PoliciesOf(s)
	err = r.Store.Update(ctx, func(tx store.Tx) (err error) {
		s, err = allocate.Run(tx, tenant, r.Modules, policies)
		return cmp.Or(err, errRollback)
	})
	if !errors.Is(err, errRollback) {
		return apply.Spec{}, err
	}
	if s.Tenant.Deleting() {
		return apply.Spec{}, fmt.Errorf("%w: tenant %q is being deleted", cloud.ErrRefused, tenant)
	}
	for i := range s.Removals.Entries {
		s.Removals.Entries[i].Destroyable = true // They will be by the time the apply starts.
	}
	return r.provisioner.Spec(s)
}
