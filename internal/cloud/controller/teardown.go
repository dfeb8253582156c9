package controller

import (
	"context"
	"errors"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/provision"
)

// tearDown finalizes a deleted tenant: first its machines, then its state and secrets.
func (r *tenantReconciler) tearDown(ctx context.Context, s *cluster.Snapshot) (cluster.Result, error) {
	if slices.Contains(s.Tenant.Finalizers, cloudv1.FinalizerMachines) {
		keepsCluster := cloud.KeepsCluster(s.Tenant)
		if keepsCluster && r.awaitsUncordon(s) {
			return cluster.NotApplied(cloudv1.ReasonUncordoning, "waiting for Nodes to be uncordoned", 2*time.Second), nil
		}
		if !keepsCluster && !provision.Destroyed(s) {
			return r.destroyCluster(ctx, s.Tenant)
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

// awaitsUncordon reports whether a drain has left a Node cordoned, and the drain controller still
// has time to undo that. The timeout runs from the tenant's deletion or the server's start,
// whichever is later.
func (r *tenantReconciler) awaitsUncordon(s *cluster.Snapshot) bool {
	cordoned := slices.ContainsFunc(s.Machines, func(m *cloud.Machine) bool { return m.Status.Drain != nil })
	waited := min(time.Since(*s.Tenant.DeletionTimestamp), time.Since(r.started))
	return cordoned && waited < r.Timing.UnreachableAfter
}

// destroyCluster resets the machines of a deleted tenant and destroys its resources.
func (r *tenantReconciler) destroyCluster(ctx context.Context, t *cloud.Tenant) (cluster.Result, error) {
	s, err := r.remover.ScheduleAll(ctx, t)
	if err != nil {
		return cluster.Result{}, err
	}
	blockers, err := r.remover.Prepare(ctx, s)
	if err != nil {
		return cluster.Result{}, err
	}
	if _, err := r.remover.AbandonVMs(ctx, s); err != nil {
		return cluster.Result{}, err
	}
	return r.provisioner.Destroy(ctx, s, blockers)
}
