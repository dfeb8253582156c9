package controller

import (
	"cmp"
	"context"
	"errors"
	"reflect"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/addons"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/join"
	"freehold.dev/freehold/internal/cloud/controller/manifest"
	"freehold.dev/freehold/internal/cloud/controller/provision"
	"freehold.dev/freehold/internal/cloud/controller/removal"
	"freehold.dev/freehold/internal/cloud/controller/rollback"
	"freehold.dev/freehold/internal/cloud/controller/rollout"
	"freehold.dev/freehold/internal/cloud/controller/rotation"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// tenantReconciler sequences the steps of the tenant controller and stores their conditions.
type tenantReconciler struct {
	Config
	started     time.Time
	rollback    rollback.Detector
	remover     removal.Remover
	joiner      join.Joiner
	updater     rollout.Updater
	rotator     rotation.Rotator
	manifests   manifest.Syncer
	provisioner provision.Provisioner
	addons      *addons.Reconciler

	// starved is the set of names of the tenants to wake when a machine becomes available.
	starved sync.Map
	// askedIfFree is the set of UIDs of the machines that misreportedMachine has cleared.
	askedIfFree sync.Map
}

// Reconcile advances one tenant.
func (r *tenantReconciler) Reconcile(ctx context.Context, name string) (reconcile.Result, error) {
	s, err := cluster.Load(ctx, r.Store, name)
	if errors.Is(err, store.ErrNotFound) {
		r.starved.Delete(name)
		r.joiner.Forget(name)
		r.rollback.Forget(name)
		return reconcile.Result{}, r.clearDifference(ctx, tenantReference(name))
	}
	if err != nil {
		return reconcile.Result{}, err
	}
	var joined, advanced cluster.Result
	err = panics.Catch(func() error {
		checked, err := r.rollback.Check(ctx, s)
		if doubt, ok := errors.AsType[*rollback.UnverifiedError](err); ok {
			advanced, err = r.resolveDoubt(ctx, s, doubt)
			return err
		}
		if err == nil && !rolledBack(checked) {
			err = r.clearDifference(ctx, tenantReference(name))
		}
		if err != nil {
			return err
		}
		next, result, err := r.join(ctx, checked)
		if err != nil {
			return err
		}
		s, joined = next, result
		advanced, err = r.advance(ctx, s)
		return err
	})
	if panics.From(err) != nil {
		advanced = cluster.NotApplied(cloudv1.ReasonInternalError, cluster.PanicMessage, 0)
	}
	result := advanced.Merge(joined)
	result.Conditions = append(result.Conditions, pausedCondition(s))
	after := reconcile.Sooner(result.After, r.resyncDelay(s))
	return reconcile.Result{After: after}, errors.Join(err, r.report(ctx, s, result.Conditions))
}

// join gets machines into the cluster. Unlike the steps of converge, it also runs during an apply,
// because the apply may be waiting for an unrelated machine.
func (r *tenantReconciler) join(ctx context.Context, s *cluster.Snapshot) (*cluster.Snapshot, cluster.Result, error) {
	if s.Tenant.Deleting() || s.Paused() {
		return s, cluster.Result{}, nil
	}
	return r.joiner.Step(ctx, s)
}

// advance does the work that the tenant's current state allows.
func (r *tenantReconciler) advance(ctx context.Context, s *cluster.Snapshot) (cluster.Result, error) {
	switch {
	case s.Apply.Run != nil:
		// The run may be waiting to delete a VM whose host has only now been found to be unreachable.
		if _, err := r.remover.AbandonVMs(ctx, s); err != nil {
			return cluster.Result{}, err
		}
		return r.provisioner.Monitor(ctx, s)
	case s.Tenant.Deleting():
		return r.tearDown(ctx, s)
	case rolledBack(s):
		return r.resolveRollback(ctx, s)
	case s.Paused():
		return cluster.NotApplied(cloudv1.ReasonPaused, pausedCondition(s).Message, 0), nil
	}
	return r.converge(ctx, s)
}

// resyncDelay returns the interval of periodic reconciles, or zero for a tenant that needs none.
func (r *tenantReconciler) resyncDelay(s *cluster.Snapshot) time.Duration {
	if len(s.Machines) == 0 && s.Apply.Run == nil && provision.Destroyed(s) {
		return 0
	}
	return r.Timing.Resync
}

// rolledBack reports whether s is paused until its difference from a newer cluster is resolved.
func rolledBack(s *cluster.Snapshot) bool {
	return s.Sequence.RolledBack && !s.Tenant.Deleting()
}

func pausedCondition(s *cluster.Snapshot) meta.Condition {
	if rolledBack(s) {
		message := "the server paused the tenant, because " + rolledBackMessage + "; " + differences.Hint(tenantReference(s.Tenant.Name))
		return cluster.Abnormal(cloudv1.ConditionPaused, cloudv1.ReasonRolledBack, message, "Resumed")
	}
	var message string
	if s.Paused() {
		message = cluster.ErrPaused.Error()
	}
	return cluster.Abnormal(cloudv1.ConditionPaused, cloudv1.ReasonPaused, message, "Resumed")
}

// report stores conditions together with the digest of the inputs that they describe. It stores
// nothing if the reconcile ended before it determined the Applied condition. s must be the snapshot
// that advance started from, because later inputs have not been through every step.
func (r *tenantReconciler) report(ctx context.Context, s *cluster.Snapshot, conditions []meta.Condition) error {
	if meta.FindCondition(conditions, cloudv1.ConditionApplied) == nil {
		return nil
	}
	inputs := s.Inputs()
	updated := func(status cloudv1.TenantStatus) cloudv1.TenantStatus {
		status.ObservedInputs = inputs
		status.Conditions = cluster.WithConditions(status.Conditions, time.Now(), conditions...)
		return status
	}
	if reflect.DeepEqual(s.Tenant.Status, updated(s.Tenant.Status)) {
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
		return apply.Spec{}, cloud.Refusedf("tenant %q is being deleted", tenant)
	}
	for i := range s.Removals.Entries {
		s.Removals.Entries[i].Destroyable = true // Plan as if every removal had been prepared.
	}
	return r.provisioner.Spec(s)
}
