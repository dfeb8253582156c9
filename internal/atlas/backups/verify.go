package backups

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/backups/repository"
	"freehold.dev/freehold/internal/kernel/store"
)

// verifyInterval is the interval at which all data of a series is read.
const verifyInterval = 7 * 24 * time.Hour

// check is a verification of some backups of one series, which reads their shared data once.
type check struct {
	targets series
	// base, if not nil, is a backup whose data is not read.
	base *atlas.Backup
}

func isRequested(b *atlas.Backup) bool { return b.Spec.Verifications > b.Status.Verifications }

// wasInterrupted reports whether the last check of a stored backup ended without a result.
func wasInterrupted(b *atlas.Backup) bool {
	return b.Status.Progress != nil || atlas.IsTrue(b.Status.Readiness, conditionUnreadable)
}

// planCheck returns the check that a series needs now, which may have no targets.
func planCheck(all series, now time.Time) check {
	stored := all.filter(wasStored)
	if urgent := stored.filter(func(b *atlas.Backup) bool { return isRequested(b) || isSuspect(b) }); len(urgent) > 0 {
		return check{targets: urgent}
	}
	readWithin := func(b *atlas.Backup, period time.Duration) bool {
		return now.Sub(b.Status.VerifiedAt) < period && !isFuture(b.Status.VerifiedAt, now)
	}
	if slices.ContainsFunc(stored, func(b *atlas.Backup) bool { return isVerified(b) && !readWithin(b, verifyInterval) }) {
		// A check that was interrupted continues with the backups that it has not read.
		return check{targets: stored.filter(func(b *atlas.Backup) bool { return !readWithin(b, verifyInterval/2) })}
	}
	added := stored.filter(func(b *atlas.Backup) bool { return isGood(b) && (!isVerified(b) || wasInterrupted(b)) })
	return check{targets: added, base: stored.latest(func(b *atlas.Backup) bool { return isVerified(b) && !wasInterrupted(b) })}
}

// checker carries out a [check].
type checker struct {
	*Service
	check
	verifiers map[*repository.Repository]*repository.Verifier
	// since is the time after which all data of an intact target was read.
	since time.Time
	// intact holds the UIDs of the targets that have passed.
	intact []string
}

// verify runs a check, and records its results. It returns nil only if all targets are intact.
func (s *Service) verify(ctx context.Context, plan check) error {
	c := &checker{Service: s, check: plan, verifiers: map[*repository.Repository]*repository.Verifier{}, since: time.Now().UTC()}
	for _, b := range c.targets {
		r, outcome := c.read(ctx, b)
		err := s.cfg.Store.Update(ctx, func(tx store.Tx) error { return c.record(tx, b, r, outcome) })
		switch {
		case errors.Is(err, errDeleted):
			if errors.Is(outcome, repository.ErrDamaged) {
				return cmp.Or(s.recordDamage(ctx, b, outcome), errNotIntact)
			}
		case err != nil:
			return fmt.Errorf("record the verification of backup %s: %w", b.Name, err)
		case outcome == nil:
			c.intact = append(c.intact, b.UID)
		case !isDamage(outcome):
			return fmt.Errorf("verify backup %s: %w", b.Name, outcome)
		}
	}
	if len(c.intact) < len(c.targets) {
		return errNotIntact
	}
	return nil
}

// errNotIntact means that a check has ended, but that a target was damaged or has been deleted.
var errNotIntact = errors.New("not all backups are intact")

func (c *checker) read(ctx context.Context, b *atlas.Backup) (*reader, error) {
	r, err := c.open(ctx, b)
	if err != nil {
		return nil, err
	}
	return r, c.transfer(ctx, b, r.manifest.DataBytes, false, func(ctx context.Context, done *atomic.Int64) error {
		return c.verifier(ctx, r.repo).Verify(ctx, idOf(b), done.Store)
	})
}

func (c *checker) verifier(ctx context.Context, repo *repository.Repository) *repository.Verifier {
	if v := c.verifiers[repo]; v != nil {
		return v
	}
	v := repo.NewVerifier()
	hasBase := c.base != nil && isIn(repo, c.base)
	if hasBase && v.Assume(ctx, idOf(c.base)) == nil { // otherwise all data is read
		c.since = c.base.Status.VerifiedAt
	}
	c.verifiers[repo] = v
	return v
}

// record stores the outcome of reading planned, which is the backup as it was when the check was planned.
func (c *checker) record(tx store.Tx, planned *atlas.Backup, r *reader, outcome error) error {
	err := edit(tx, planned, func(b *atlas.Backup) {
		b.Status.Progress = nil
		// Damage that was reported meanwhile may be more recent than what this check has read.
		outdated := isGood(b) != isGood(planned) || isSuspect(b) != isSuspect(planned)
		switch {
		case isDamage(outcome):
			setDamaged(b, outcome)
			b.Status.Verifications = planned.Spec.Verifications
		case outcome != nil:
			atlas.SetCondition(&b.Status.Readiness, conditionUnreadable, true, reasonRetrying, "cannot verify the backup: "+outcome.Error())
			updateReady(b)
		case !outdated:
			atlas.SetCondition(&b.Status.Readiness, conditionVerified, true, reasonIntact, "")
			atlas.RemoveCondition(&b.Status.Readiness, conditionUnreadable)
			setStored(b, r)
			b.Status.Verifications = planned.Spec.Verifications
			if c.since.After(b.Status.VerifiedAt) || isFuture(b.Status.VerifiedAt, time.Now()) {
				b.Status.VerifiedAt = c.since
			}
		}
	})
	newDamage := errors.Is(outcome, repository.ErrDamaged) && (isGood(planned) || isMissing(planned))
	if err != nil || !newDamage {
		return err
	}
	return suspectSiblings(tx, planned, c.intact)
}
