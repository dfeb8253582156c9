package backups

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// upkeep is what the backups of one VM need.
type upkeep struct {
	all series
	// vm is nil if it has been deleted.
	vm      *atlas.VM
	expired []expiry
	// held is set if backups have expired that cannot be deleted yet.
	held bool
}

func (s *Service) loadUpkeep(r store.Reader, uid string) (u upkeep, err error) {
	if u.all, err = loadSeries(r, uid); err != nil {
		return u, err
	}
	vms, err := atlas.FindVMs(r, atlas.ByUID, uid)
	if err != nil || len(vms) == 0 || vms[0].Deleting() { // the backups of a deleted VM do not expire
		return u, err
	}
	u.vm = vms[0]
	policies, err := s.loadPolicies(r)
	if err != nil {
		return u, err
	}
	mayBeStale := !s.scanned.Load() || s.cfg.Hold(u.vm) != ""
	for _, p := range policies {
		// Another server may be alive, and have its own idea of what to keep.
		for _, e := range p.expired(u.all.filter(s.keys.owns), time.Now()) {
			users, err := restoresOf(r, e.backup)
			if err != nil {
				return u, err
			}
			if len(users) > 0 || (mayBeStale && wasStored(e.backup)) {
				u.held = true
				continue
			}
			u.expired = append(u.expired, e)
		}
	}
	return u, nil
}

// reconcileSeries verifies and prunes the backups of the VM with the given UID. It takes one step, whose
// writes cause the next reconcile.
func (s *Service) reconcileSeries(ctx context.Context, uid string) (reconcile.Result, error) {
	u, err := view(ctx, s.cfg.Store, func(r store.Reader) (upkeep, error) { return s.loadUpkeep(r, uid) })
	if err != nil {
		return reconcile.Result{}, err
	}
	if err := s.updateConditions(ctx, u); err != nil {
		return reconcile.Result{}, ignoreDeleted(err)
	}
	if i := slices.IndexFunc(u.expired, func(e expiry) bool { return e.survivor == nil }); i >= 0 {
		return reconcile.Result{}, s.prune(ctx, u.expired[i])
	}
	if c := planCheck(u.all, time.Now()); len(c.targets) > 0 {
		return s.withCheckSlot(uid, func() error { return s.verify(ctx, c) })
	}
	if len(u.expired) > 0 {
		return s.withCheckSlot(uid, func() error { return s.prune(ctx, u.expired[0]) })
	}
	s.nextCheck.Delete(uid)
	if u.held {
		return reconcile.Result{After: recheckInterval}, nil
	}
	return reconcile.Result{}, nil
}

// withCheckSlot calls f, which reads a series, unless too many checks are running or its last one has
// just failed.
func (s *Service) withCheckSlot(uid string, f func() error) (reconcile.Result, error) {
	value, _ := s.nextCheck.Load(uid)
	if next, ok := value.(time.Time); ok && time.Now().Before(next) {
		return reconcile.Result{After: max(time.Until(next), time.Second)}, nil
	}
	release, _ := s.checks.acquire(uid, limit{max: maxChecks})
	if release == nil {
		return reconcile.Result{}, nil
	}
	defer release()
	if err := f(); err != nil && !errors.Is(err, errNotIntact) {
		s.nextCheck.Store(uid, time.Now().Add(recheckInterval))
		return reconcile.Result{}, reconcile.Expected(err)
	}
	return reconcile.Result{}, nil
}

// updateConditions marks the backups that no longer need attention, and acknowledges changed specs.
func (s *Service) updateConditions(ctx context.Context, u upkeep) error {
	past := u.all.until(time.Now())
	for _, b := range u.all {
		moot := u.vm == nil && b.Status.Policy != "" && b.Status.State == atlasv1.BackupFailed
		superseded := moot || isSuperseded(b, past)
		if superseded == atlas.IsTrue(b.Status.Readiness, conditionSuperseded) && b.Status.ObservedGeneration == b.Generation {
			continue
		}
		err := s.edit(ctx, b, func(b *atlas.Backup) {
			if superseded {
				atlas.SetCondition(&b.Status.Readiness, conditionSuperseded, true, conditionSuperseded, "")
			} else {
				atlas.RemoveCondition(&b.Status.Readiness, conditionSuperseded)
			}
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// prune deletes an expired backup, unless it could be the last good one. It is enough to read the data that
// only the survivor has: if what they share is damaged, the expired backup is not good either.
func (s *Service) prune(ctx context.Context, e expiry) error {
	if e.survivor != nil {
		if err := s.verify(ctx, check{targets: series{e.survivor}, base: e.backup}); err != nil {
			return err
		}
	}
	if wasStored(e.backup) {
		if _, err := s.compareSequences(ctx); err != nil {
			return reconcile.Expected(err)
		}
	}
	return s.cfg.Store.Update(ctx, func(tx store.Tx) error {
		u, err := s.loadUpkeep(tx, e.backup.Status.VirtualMachineUID)
		if err != nil || !slices.ContainsFunc(u.expired, e.equal) {
			return err
		}
		if _, err := tx.Delete(atlas.Backups.Kind.Name, e.backup.Name, 0); err != nil {
			return fmt.Errorf("delete expired backup %s: %w", e.backup.Name, err)
		}
		return nil
	})
}
