package controller

import (
	"context"
	"errors"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/rollback"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// A busyTenant returns the name of the tenant whose machines a controller may change when it
// reconciles key, or "" if it has nothing to do.
type busyTenant func(ctx context.Context, key string) (string, error)

// unlessRolledBack makes a controller wait for the check that pauses a tenant that was rolled back.
func (r *tenantReconciler) unlessRolledBack(tenantOf busyTenant, next reconcile.Reconciler) reconcile.Reconciler {
	check := func(ctx context.Context, key string) error {
		tenant, err := tenantOf(ctx, key)
		if err != nil || tenant == "" {
			return err
		}
		s, err := cluster.Load(ctx, r.Store, tenant)
		if err != nil {
			return err
		}
		_, err = r.rollback.Check(ctx, s)
		return err
	}
	return reconcile.Func(func(ctx context.Context, key string) (reconcile.Result, error) {
		switch err := check(ctx, key); {
		case errors.As(err, new(*rollback.UnverifiedError)):
			return reconcile.Result{After: r.Timing.FastProbeInterval}, nil
		case err != nil && !errors.Is(err, store.ErrNotFound):
			return reconcile.Result{}, err
		}
		return next.Reconcile(ctx, key)
	})
}

// databaseIsCurrent reports whether a tenant is neither unverified nor rolled back. It is false if the
// check fails, which the tenant controller reports.
func (r *tenantReconciler) databaseIsCurrent(ctx context.Context, tenant string) bool {
	s, err := cluster.Load(ctx, r.Store, tenant)
	if err == nil {
		s, err = r.rollback.Check(ctx, s)
	}
	return err == nil && !s.Sequence.RolledBack
}

// disruptedTenant is the busyTenant of the controllers that drain and restart machines.
func (r *tenantReconciler) disruptedTenant(ctx context.Context, machine string) (string, error) {
	m, err := cluster.LoadMachine(ctx, r.Store, machine)
	if err != nil || (m.Status.Drain == nil && !m.Spec.Restart.Pending()) {
		return "", err
	}
	return m.Labels[cloudv1.LabelTenant], nil
}

// restoringTenant is the busyTenant of the restore controller.
func (r *tenantReconciler) restoringTenant(ctx context.Context, tenant string) (busy string, err error) {
	err = r.Store.View(ctx, func(reader store.Reader) error {
		restore, err := cloud.ActiveRestore(reader, tenant)
		if restore != nil {
			busy = tenant
		}
		return err
	})
	return busy, err
}
