package apply

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// keepHistory is the number of finished applies retained per tenant.
	keepHistory = 200
	// progressInterval limits how often a running apply adds to the change log.
	progressInterval = time.Second
)

// Canceled is the result of an apply that a user stopped.
const Canceled = "canceled"

// runningApply returns the API view of a run in progress.
func runningApply(run Run, p tofu.Progress) cloudv1.Apply {
	return cloudv1.Apply{
		ID: run.ID, Trigger: run.Trigger, Destroy: run.Destroy, StartedAt: run.Started, Result: cloudv1.ApplyRunning,
		Phase: string(p.Phase), Plan: p.Plan, Resources: applyResources(p.Resources),
	}
}

func applyResources(resources []tofu.Resource) []cloudv1.ApplyResource {
	var out []cloudv1.ApplyResource
	for _, r := range resources {
		out = append(out, cloudv1.ApplyResource{
			Address: r.Address, Action: r.Action, State: r.State, StartedAt: r.Started, Seconds: r.Duration.Seconds(),
		})
	}
	return out
}

// appendHistory stores the result of a run and prunes the oldest applies. It increments
// rec.FinishedRuns, so the caller must write rec.
func appendHistory(tx store.Tx, rec *Record, run Run, o tofu.Outcome) error {
	a := runningApply(run, o.Progress)
	a.FinishedAt = &o.Finished
	a.Seconds = o.Finished.Sub(run.Started).Seconds()
	a.Result = string(o.Result)
	a.Error = errorMessage(o)
	a.Blocked = o.Blocked
	approved := run.Approval != nil && run.Approval.Plan == o.Plan
	if approved {
		a.ApprovedBy = run.Approval.By
	}
	if approved || len(o.Blocked) > 0 {
		a.PlanID = o.Plan
	}
	rec.FinishedRuns++
	if err := putApply(tx, rec, a); err != nil {
		return err
	}
	return pruneApplies(tx, rec, keepHistory)
}

// ownsName reports whether the name rec.Tenant still refers to the tenant that rec belongs to. A run
// can outlive a force-deleted tenant, and must not touch the applies of a new tenant with that name.
func ownsName(r store.Reader, rec *Record) (bool, error) {
	t, err := r.Get(cloud.Tenants.Kind.Name, rec.Tenant)
	if errors.Is(err, store.ErrNotFound) {
		return false, nil
	}
	return err == nil && t.UID == rec.UID, err
}

// putApply creates or updates the stored object for a. It does nothing if rec's tenant no longer
// exists.
func putApply(tx store.Tx, rec *Record, a cloudv1.Apply) error {
	if ok, err := ownsName(tx, rec); !ok {
		return err
	}
	name := cloud.SubName(rec.Tenant, a.ID)
	obj, err := cloud.Applies.Get(tx, name)
	if errors.Is(err, store.ErrNotFound) {
		return cloud.Applies.Create(tx, &store.Resource[struct{}, cloudv1.Apply]{
			Name: name, Labels: map[string]string{cloudv1.LabelTenant: rec.Tenant},
			Status: a,
		})
	}
	if err != nil {
		return err
	}
	obj.Status = a
	return cloud.Applies.Update(tx, obj)
}

// pruneApplies deletes all but the tenant's newest keep applies.
func pruneApplies(tx store.Tx, rec *Record, keep int) error {
	if ok, err := ownsName(tx, rec); !ok {
		return err
	}
	old, err := tx.List(store.Query{Kind: cloud.Applies.Kind.Name, Prefix: cloud.SubName(rec.Tenant, ""), NewestFirst: true, Offset: keep})
	if err != nil {
		return err
	}
	for _, o := range old.Objects {
		if _, err := tx.Delete(o.Kind, o.Name, 0); err != nil {
			return err
		}
	}
	return nil
}

// publish copies a run's progress and log to the store once per progressInterval, until ctx is done.
// On a replica, it also renews the run's lease and passes on the leader's requests to stop.
func (s *Service) publish(ctx context.Context, uid string, run Run) {
	tick := time.NewTicker(progressInterval)
	defer tick.Stop()
	dir := s.dir(uid)
	interrupt := sync.OnceValue(func() error { return dir.Interrupt(run.ID) })
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		progress, progressErr := dir.Progress(run.ID)
		lease := s.newLease()
		var owned, stop bool
		err := s.withRecord(ctx, uid, func(tx store.Tx, rec *Record) error {
			owned = rec.isRunning(run.ID)
			if !owned {
				return nil
			}
			stop = rec.Run.Interrupt || rec.isCanceled(run.ID)
			logged := rec.Run.LogOffset
			err := errors.Join(renewLease(tx, uid, lease), s.appendLog(tx, rec))
			if rec.Run.LogOffset != logged {
				err = errors.Join(err, rec.write(tx))
			}
			if progressErr == nil {
				err = errors.Join(err, putApply(tx, rec, runningApply(run, progress)))
			}
			return err
		})
		switch {
		case err != nil: // The next tick retries.
		case lease == nil: // A single server has no lease to renew.
		case !owned:
			_ = dir.Renew(run.ID, 0) // The run is no longer current, so let its lease expire.
		default:
			_ = dir.Renew(run.ID, lease.Expires) // If this keeps failing, the run stops.
			if stop {
				_ = interrupt()
			}
		}
	}
}

// Apply returns one of a tenant's applies, or store.ErrNotFound.
func (s *Service) Apply(ctx context.Context, tenant, id string) (a *cloudv1.Apply, err error) {
	err = s.Store.View(ctx, func(r store.Reader) error {
		obj, err := cloud.Applies.Get(r, cloud.SubName(tenant, id))
		if errors.Is(err, store.ErrNotFound) {
			return fmt.Errorf("apply %q of tenant %q: %w", id, tenant, store.ErrNotFound)
		}
		if err == nil {
			a = &obj.Status
		}
		return err
	})
	return a, err
}
