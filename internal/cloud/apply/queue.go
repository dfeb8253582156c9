package apply

import (
	"context"
	"errors"
	"slices"
	"time"
	"uuid"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
)

// startTimeout is how long a tenant has to start its queued apply after leaving the queue. If it
// does not, the apply is no longer needed and is deleted.
const startTimeout = 30 * time.Second

// QueuedRun is a run that waits because [Config.MaxParallel] runs are active.
type QueuedRun struct {
	// ID is kept when the run starts.
	ID      string    `json:"id"`
	Digest  string    `json:"digest"`
	Destroy bool      `json:"destroy,omitempty"`
	Since   time.Time `json:"since"`
}

// acquire marks the tenant as active. If the service is at capacity and force is false, it adds the
// tenant to the queue and returns ErrSaturated.
func (s *Service) acquire(uid, tenant string, force bool) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.closed:
		return errClosed
	case s.active[uid]:
		return ErrRunning
	case !force && len(s.active) >= s.MaxParallel:
		if !slices.Contains(s.waiting, tenant) {
			s.waiting = append(s.waiting, tenant)
		}
		return ErrSaturated
	}
	s.dequeueLocked(tenant)
	s.active[uid] = true
	return nil
}

// release undoes acquire. It wakes as many queued tenants as there is capacity for, not just one,
// so that a tenant that no longer needs to run cannot stall the queue.
func (s *Service) release(uid string) {
	s.mu.Lock()
	delete(s.active, uid)
	free := max(0, s.MaxParallel-len(s.active))
	next := slices.Clone(s.waiting[:min(len(s.waiting), free)])
	for _, tenant := range next {
		s.dequeueLocked(tenant)
	}
	s.mu.Unlock()
	for _, tenant := range next {
		s.Wake(tenant)
	}
}

// dequeueLocked removes the tenant from the queue, if it is there, and starts its startTimeout.
func (s *Service) dequeueLocked(tenant string) {
	i := slices.Index(s.waiting, tenant)
	if i < 0 {
		return
	}
	s.waiting = slices.Delete(s.waiting, i, i+1)
	if timer := s.expiry[tenant]; timer != nil {
		timer.Stop()
	}
	s.expiry[tenant] = time.AfterFunc(startTimeout, func() { s.expireQueued(tenant) })
}

// clearQueue empties the queue in memory, and leaves the queued applies to the next leader.
func (s *Service) clearQueue() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, timer := range s.expiry {
		timer.Stop()
	}
	clear(s.expiry)
	s.waiting = nil
}

// expireQueued deletes the tenant's queued apply unless the tenant has rejoined the queue.
func (s *Service) expireQueued(tenant string) {
	if !s.track() {
		return
	}
	defer s.wg.Done()
	err := s.Store.Update(s.ctx, func(tx store.Tx) error {
		s.mu.Lock()
		delete(s.expiry, tenant)
		waiting := slices.Contains(s.waiting, tenant)
		s.mu.Unlock()
		rec, err := recordOf(tx, tenant)
		if err != nil || waiting {
			return err
		}
		return dropQueued(tx, rec)
	})
	if err != nil && !errors.Is(err, store.ErrNotFound) && s.ctx.Err() == nil {
		s.Logger.Warn("failed to delete expired queued apply", "tenant", tenant, "error", err)
	}
}

// recordQueued creates or updates the tenant's queued apply.
func (s *Service) recordQueued(ctx context.Context, spec Spec) error {
	return s.withRecord(ctx, spec.UID, func(tx store.Tx, rec *Record) error {
		q := rec.Queued
		if q == nil {
			q = &QueuedRun{ID: newID(), Since: s.Now()}
		} else if q.Digest == spec.Digest && q.Destroy == spec.Destroy {
			return nil
		}
		q.Digest, q.Destroy = spec.Digest, spec.Destroy
		rec.Tenant = spec.Tenant
		rec.Queued = q
		a := cloudv1.Apply{ID: q.ID, Trigger: spec.Trigger, Destroy: q.Destroy, StartedAt: q.Since, Result: cloudv1.ApplyQueued}
		return errors.Join(putApply(tx, rec, a), rec.write(tx))
	})
}

// dropQueued deletes the tenant's queued apply, if any.
func dropQueued(tx store.Tx, rec *Record) error {
	if rec.Queued == nil {
		return nil
	}
	_, err := tx.Delete(cloud.Applies.Kind.Name, cloud.SubName(rec.Tenant, rec.Queued.ID), 0)
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return err
	}
	rec.Queued = nil
	return rec.write(tx)
}

// HasBacklog reports whether any tenant is queued.
func (s *Service) HasBacklog() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.waiting) > 0
}

// IsActive reports whether the service is starting, monitoring or settling a run of the tenant.
func (s *Service) IsActive(uid string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.active[uid]
}

// newID returns a run ID. IDs sort by creation time.
func newID() string { return uuid.NewV7().String() }
