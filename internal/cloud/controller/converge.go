package controller

import (
	"context"
	"errors"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/provision"
	"freehold.dev/freehold/internal/cloud/controller/removal"
	"freehold.dev/freehold/internal/kernel/store"
)

// removalPollInterval is how often a waiting removal is checked. A reset can end without an event.
const removalPollInterval = 5 * time.Second

// errStartOver ends a pass whose earlier steps worked on a snapshot that is no longer valid.
var errStartOver = errors.New("the tenant changed during the reconcile")

// errWaiting ends a pass whose later steps cannot run yet. The step's result says why.
var errWaiting = errors.New("the tenant is waiting")

// pass holds what the steps of one converge hand on to later steps.
type pass struct {
	// snapshot is replaced by the steps whose writes later steps depend on.
	snapshot *cluster.Snapshot
	// constraints collects the unfinished work. Each field is set by one step.
	constraints provision.Constraints
}

// A step returns its own conditions and requeue delay. It cannot see those of other steps.
type step func(context.Context, *pass) (cluster.Result, error)

// converge moves a tenant toward its spec. It stops at the first step that fails.
func (r *tenantReconciler) converge(ctx context.Context, s *cluster.Snapshot) (cluster.Result, error) {
	steps := []step{
		r.releaseMachines,
		r.ensureBalancer,
		r.resolveEndpoint,
		r.allocateMachines,
		r.deleteStaleNodes,
		r.prepareRemovals,
		r.abandonVMs,
		r.baselineManifests,
		r.rotateCredentials,
		r.updateMachines,
		r.syncManifests,
		r.applyConfiguration,
	}
	p := &pass{snapshot: s}
	var merged cluster.Result
	for _, run := range steps {
		result, err := run(ctx, p)
		if errors.Is(err, errStartOver) {
			return cluster.Result{After: cluster.Immediately}, nil
		}
		merged = merged.Merge(result)
		if errors.Is(err, errWaiting) {
			break
		}
		if err != nil {
			return merged, err
		}
	}
	return merged, nil
}

func (r *tenantReconciler) releaseMachines(ctx context.Context, p *pass) (cluster.Result, error) {
	var err error
	p.snapshot, err = r.remover.Release(ctx, p.snapshot)
	return cluster.Result{}, err
}

func (r *tenantReconciler) ensureBalancer(ctx context.Context, p *pass) (cluster.Result, error) {
	var state allocate.BalancerState
	if r.Region != nil {
		var err error
		balancing := allocate.Balancing{Store: r.Store, Region: r.Region, Modules: r.Modules, Dialer: r.Dialer}
		p.snapshot, state, err = balancing.Step(ctx, p.snapshot)
		if err != nil {
			return cluster.Result{}, err
		}
	}
	var result cluster.Result
	result.Conditions = append(result.Conditions, allocate.EndpointCondition(p.snapshot, state))
	if state.Pending != "" {
		result.After = r.Timing.ProbeInterval // Neither a freed address nor a deadline causes an event.
	}
	if !state.Blocks(p.snapshot) {
		return result, nil
	}
	reason := cloudv1.ReasonWaiting
	if state.Stuck {
		reason = cloudv1.ReasonNoEndpoint
	}
	return result.Merge(cluster.NotApplied(reason, state.Pending, 0)), errWaiting
}

func (r *tenantReconciler) resolveEndpoint(ctx context.Context, p *pass) (cluster.Result, error) {
	var err error
	p.snapshot, err = allocate.ResolveEndpoint(ctx, r.Store, r.Resolver, p.snapshot)
	if err != nil || !allocate.AwaitsEndpoint(p.snapshot) {
		return cluster.Result{}, err
	}
	p.snapshot, err = allocate.DetectBalancer(ctx, r.Store, r.Dialer, p.snapshot)
	return cluster.Result{After: r.Timing.ProbeInterval}, err
}

func (r *tenantReconciler) allocateMachines(ctx context.Context, p *pass) (cluster.Result, error) {
	before := p.snapshot
	policies := allocate.PoliciesOf(before)
	if !allocate.Needed(before, r.Modules, policies) {
		return cluster.Result{}, nil
	}
	occupied, err := r.misreportedMachines(ctx, before)
	if err != nil {
		return cluster.Result{}, err
	}
	// Tenants in r.starved are woken when the pool of unassigned machines changes. Add this tenant
	// before reading the pool, so that no machine registered afterward is missed.
	r.starved.Store(before.Tenant.Name, nil)
	err = r.Store.Update(ctx, func(tx store.Tx) (err error) {
		p.snapshot, err = allocate.Run(tx, before.Tenant.Name, r.Modules, policies, occupied...)
		if err == nil && p.snapshot.Inputs() != before.Inputs() {
			return store.ErrConflict // The policies are stale.
		}
		return err
	})
	if err == nil && !allocate.Starved(p.snapshot) {
		r.starved.Delete(before.Tenant.Name)
	}
	return cluster.Result{}, err
}

func (r *tenantReconciler) deleteStaleNodes(ctx context.Context, p *pass) (cluster.Result, error) {
	after, err := r.remover.DeleteStaleNodes(ctx, p.snapshot)
	return cluster.Result{After: after}, err
}

func (r *tenantReconciler) prepareRemovals(ctx context.Context, p *pass) (cluster.Result, error) {
	before := p.snapshot
	if len(before.Removals.Entries) == 0 {
		return cluster.Result{}, nil
	}
	blockers, err := r.remover.Prepare(ctx, before)
	if err != nil {
		return cluster.Result{}, err
	}
	p.constraints.RemovalBlockers = blockers
	p.snapshot, err = cluster.Load(ctx, r.Store, before.Tenant.Name)
	switch {
	case err != nil:
		return cluster.Result{}, err
	case len(p.snapshot.Machines) != len(before.Machines):
		// A user has removed a machine's finalizer. The plan guard would block the apply until
		// allocateMachines has put that machine's slot on the removal list.
		return cluster.Result{}, errStartOver
	case removal.Releasable(p.snapshot):
		// The machine has no resources to destroy, so no apply will wake the tenant to release it.
		return cluster.Result{After: cluster.Immediately}, nil
	case len(blockers) > 0:
		return cluster.Result{After: removalPollInterval}, nil
	}
	return cluster.Result{}, nil
}

func (r *tenantReconciler) abandonVMs(ctx context.Context, p *pass) (cluster.Result, error) {
	changed, err := r.remover.AbandonVMs(ctx, p.snapshot)
	if err == nil && changed {
		err = errStartOver
	}
	return cluster.Result{}, err
}

func (r *tenantReconciler) baselineManifests(ctx context.Context, p *pass) (cluster.Result, error) {
	return cluster.Result{}, r.manifests.Baseline(ctx, p.snapshot)
}

func (r *tenantReconciler) rotateCredentials(ctx context.Context, p *pass) (cluster.Result, error) {
	progress := r.rotator.Step(ctx, p.snapshot)
	if progress.Advanced {
		return cluster.Result{}, errStartOver
	}
	p.constraints.Rotation = progress.Unfinished
	return progress.Result, ctx.Err()
}

func (r *tenantReconciler) updateMachines(ctx context.Context, p *pass) (cluster.Result, error) {
	progress, err := r.updater.Step(ctx, p.snapshot)
	if err != nil {
		return cluster.NotApplied(cloudv1.ReasonRolloutError, err.Error(), 0), err
	}
	p.constraints.Rollout = progress
	return progress.Result, nil
}

// syncManifests passes its error on as a constraint, so that a bad manifest does not prevent applies.
func (r *tenantReconciler) syncManifests(ctx context.Context, p *pass) (cluster.Result, error) {
	var result cluster.Result
	if err := r.manifests.Sync(ctx, p.snapshot, p.constraints.Rollout.Outdated); err != nil {
		p.constraints.ManifestErr = err
		result.After = r.Timing.ProbeInterval
	}
	return result, nil
}

func (r *tenantReconciler) applyConfiguration(ctx context.Context, p *pass) (cluster.Result, error) {
	return r.provisioner.Converge(ctx, p.snapshot, p.constraints)
}
