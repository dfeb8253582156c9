// Package provision renders a tenant's OpenTofu configuration and decides when to apply it.
//
// Inputs: a snapshot, the provider modules, and the [Constraints] from the earlier steps.
//
// Outputs: runs started or interrupted through the [Applier], and a result with the Applied,
// Blocked and Drifted conditions. The package has no access to the store or to machines.
package provision

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/controller/removal"
	"freehold.dev/freehold/internal/cloud/controller/rollout"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// blockedRetry is how often a blocked removal or scale-up is checked again.
const blockedRetry = 5 * time.Second

var errScaleUpBlocked = errors.New("waiting to scale up the control plane")

// Applier runs OpenTofu. It is implemented by [apply.Service].
type Applier interface {
	Begin(ctx context.Context, spec apply.Spec) error
	Settle(ctx context.Context, uid, tenant string) error
	Interrupt(ctx context.Context, uid string) error
	IsActive(uid string) bool
	HasBacklog() bool
	CheckDrift(spec apply.Spec) bool
}

// Provisioner starts and monitors the applies of tenants.
type Provisioner struct {
	Applier Applier
	Modules *provider.Registry
	Timing  cluster.Timing
}

// Constraints describe the work in progress outside OpenTofu that an apply must respect.
type Constraints struct {
	Rollout rollout.Progress
	// RemovalBlockers explain the removals that cannot proceed.
	RemovalBlockers removal.Blockers
	// ManifestErr is the error of updating the bootstrap manifests. It does not prevent an apply, but
	// keeps the Applied condition from becoming True.
	ManifestErr error
	// Rotation describes the unfinished work of a rotation, or is empty. Meanwhile, applies only add and
	// remove machines, and the Applied condition is False.
	Rotation string
}

// Converge starts an apply if the rendered configuration is not applied yet or has drifted.
func (p *Provisioner) Converge(ctx context.Context, s *cluster.Snapshot, c Constraints) (cluster.Result, error) {
	cfg, err := p.renderDuring(s, c.Rollout)
	if err != nil {
		// Keep retrying: a rollout or removal in progress needs further reconciles.
		return cluster.NotApplied(cloudv1.ReasonRenderFailed, err.Error(), 0), reconcile.Expected(err)
	}
	d := decide(s, cfg, c, time.Now())
	var found drift
	if d.reason != cloudv1.ReasonApplying && cfg.blocker == "" {
		found = p.checkDrift(s, cfg)
	}
	switch {
	case d.reason == cloudv1.ReasonApplying:
		d, err = p.begin(ctx, specOf(s, cfg, d.message))
	case found.repair:
		d, err = p.begin(ctx, specOf(s, cfg, "repair "+cluster.Summarize(found.changes)))
	}
	return cluster.Result{
		Conditions: append(d.conditions(), found.condition()),
		After:      reconcile.Sooner(d.after, found.after),
	}, err
}

// begin starts a run and returns the state to report.
func (p *Provisioner) begin(ctx context.Context, spec apply.Spec) (decision, error) {
	d := decision{reason: cloudv1.ReasonApplying, message: spec.Trigger}
	switch err := p.Applier.Begin(ctx, spec); {
	case errors.Is(err, apply.ErrSaturated):
		d.reason = cloudv1.ReasonQueued
		d.after = p.Timing.Resync / 10 // The applier wakes the tenant sooner if it can.
	case errors.Is(err, apply.ErrRunning):
		d.after = time.Second
	case errors.Is(err, errScaleUpBlocked), errors.Is(err, cluster.ErrPaused):
		d = decision{reason: cloudv1.ReasonWaiting, message: err.Error(), after: time.Second}
	case errors.Is(err, apply.ErrHeld):
		d.reason = cloudv1.ReasonApplyCanceled
		d.after = cluster.Immediately
	case err != nil:
		err = fmt.Errorf("apply tenant %q: %w", spec.Tenant, err)
		return decision{reason: cloudv1.ReasonStartFailed, message: err.Error()}, err
	}
	return d, nil
}

// Spec returns the run that would apply s, or cloud.ErrRefused if nothing can be applied yet.
func (p *Provisioner) Spec(s *cluster.Snapshot) (apply.Spec, error) {
	cfg, err := p.render(s, nil)
	if err != nil {
		return apply.Spec{}, cloud.Refusedf("%w", err)
	}
	if cfg.blocker != "" {
		return apply.Spec{}, cloud.Refusedf("tenant %q cannot be planned yet: %s", s.Tenant.Name, cfg.blocker)
	}
	return specOf(s, cfg, "plan"), nil
}

func specOf(s *cluster.Snapshot, cfg *rendered, trigger string) apply.Spec {
	addresses := map[string]string{}
	for _, m := range s.Machines {
		if slot := cluster.Slot(m); slices.Contains(cfg.slots, slot) && !slices.Contains(cfg.exclude, MachineAddress(slot)) && !cluster.Provisioned(m) {
			addresses[m.Name] = m.Spec.ManagementAddress
		}
	}
	// An untracked slot has no machine in the state, but may have an address resource to destroy.
	allowed := guard(s)
	allowed.Slots = append(allowed.Slots, cfg.imports...)
	return apply.Spec{
		UID: s.Tenant.UID, Tenant: s.Tenant.Name, Trigger: trigger, Digest: cfg.goal(),
		Stages: cfg.stages, Guard: allowed, Slots: cfg.slots, ImportSlots: cfg.imports, Addresses: addresses,
		// A restart may have begun since the snapshot was read.
		Precondition: func(r store.Reader) error {
			current, err := cluster.Read(r, s.Tenant.Name)
			if err != nil {
				return err
			}
			if current.Paused() {
				return cluster.ErrPaused
			}
			return checkScaleUp(current, cfg)
		},
	}
}

func checkScaleUp(s *cluster.Snapshot, cfg *rendered) error {
	if blocker := disruption.ScaleUpBlocker(s, cfg.slots); blocker != "" {
		return fmt.Errorf("%w: %s", errScaleUpBlocked, blocker)
	}
	return nil
}

// guard allows a plan to destroy only machines that are ready for removal or tainted.
func guard(s *cluster.Snapshot) (g tofu.Guard) {
	for _, r := range s.Removals.Entries {
		if r.Destroyable {
			g.Slots = append(g.Slots, r.Slot)
		}
	}
	for _, m := range s.Apply.Provisioned {
		if m.Tainted {
			g.Slots = append(g.Slots, m.Slot)
		}
	}
	return g
}

// Monitor checks on the run in s.Apply.Run: it records the outcome of one that has exited, and
// interrupts one that is no longer worth waiting for.
func (p *Provisioner) Monitor(ctx context.Context, s *cluster.Snapshot) (cluster.Result, error) {
	if p.Applier.IsActive(s.Tenant.UID) {
		return p.monitorActive(ctx, s)
	}
	err := p.Applier.Settle(ctx, s.Tenant.UID, s.Tenant.Name)
	if _, unresponsive := errors.AsType[*apply.OwnerError](err); unresponsive {
		return cluster.NotApplied(cloudv1.ReasonApplying, err.Error(), time.Second), nil
	}
	switch {
	case errors.Is(err, apply.ErrRunning): // No wake-up follows a run on another replica.
		result, err := p.monitorActive(ctx, s)
		result.After = time.Second
		return result, err
	case err != nil:
		return cluster.NotApplied(cloudv1.ReasonResultNotRecorded, err.Error(), 0), err
	}
	return cluster.Result{After: cluster.Immediately}, nil
}

func (p *Provisioner) monitorActive(ctx context.Context, s *cluster.Snapshot) (cluster.Result, error) {
	run := s.Apply.Run
	uid := s.Tenant.UID
	if s.Tenant.Deleting() && !run.Destroy {
		return cluster.Result{After: 10 * time.Second}, p.Applier.Interrupt(ctx, uid)
	}
	result := cluster.NotApplied(cloudv1.ReasonApplying, run.Trigger, 0)
	for _, m := range s.Machines {
		if address, ok := run.Addresses[m.Name]; ok && address != m.Spec.ManagementAddress {
			// The machine has moved, and the run may be stuck on its old address. Interrupt the run
			// unless it finishes soon.
			result.After = p.Timing.YieldAfter/3 - time.Since(run.Started)
			if result.After <= 0 {
				result.After = time.Second
				return result, p.Applier.Interrupt(ctx, uid)
			}
			return result, nil
		}
		// Only machines that disconnected during the run matter. The run excludes those that
		// disconnected earlier.
		if !cluster.Disconnected(m) || m.Status.DisconnectedAt.Before(run.Started.Truncate(time.Second)) {
			continue
		}
		result.After = max(time.Second, p.Timing.YieldAfter/3)
		if cluster.Forced(m) && !s.Removals.Destroyable(cluster.Slot(m)) {
			return result, p.Applier.Interrupt(ctx, uid) // The machine will not come back.
		}
		if time.Since(*m.Status.DisconnectedAt) >= p.Timing.YieldAfter && p.Applier.HasBacklog() {
			// Yield to other tenants. The run saves its state, and the next one excludes the machine.
			return result, p.Applier.Interrupt(ctx, uid)
		}
	}
	return result, nil
}

// Destroyed reports whether no machine of the tenant remains to be reset or destroyed.
func Destroyed(s *cluster.Snapshot) bool {
	rec := s.Apply
	return rec.State == nil || rec.State.Deleted || len(rec.Slots)+len(rec.Provisioned)+len(rec.DirtySlots) == 0
}

// Destroy starts a run that destroys a deleted tenant's resources. blockers describes the machines
// that still await a reset. While there are any, the run is partial: it destroys the providers'
// instances, but keeps the secrets that are needed for the resets.
func (p *Provisioner) Destroy(ctx context.Context, s *cluster.Snapshot, blockers removal.Blockers) (cluster.Result, error) {
	rec := s.Apply
	if wait := time.Until(rec.RetryAt); rec.Last != nil && rec.Last.Destroy && rec.Failures > 0 && wait > 0 {
		return cluster.NotApplied(cloudv1.ReasonTeardownFailed, rec.Last.Message, wait), nil
	}
	partial := len(blockers) > 0
	if partial && len(rec.Provisioned) == 0 {
		return cluster.NotApplied(removalReason(s, blockers), blockers.Message(), blockedRetry), nil
	}
	config, imports, err := p.renderImports(s)
	if err != nil {
		return cluster.Result{}, reconcile.Expected(err)
	}
	var stages []tofu.Stage
	if len(imports) > 0 {
		stages = append(stages, tofu.Stage{Name: "import", Config: config})
	}
	stages = append(stages, tofu.Stage{Name: "destroy", Config: p.newDocument(s).encode(), Destroy: !partial})
	d, err := p.begin(ctx, apply.Spec{
		UID: s.Tenant.UID, Tenant: s.Tenant.Name, Trigger: "tenant deleted", Destroy: true, Partial: partial, Digest: "destroy",
		Stages: stages, ImportSlots: imports, Guard: tofu.Guard{All: true},
	})
	return cluster.Result{After: d.after}, err
}
