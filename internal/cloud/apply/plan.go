package apply

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/store"
)

// plansDir holds the working directories of plan-only runs, which can therefore run concurrently
// with applies.
const plansDir = "plans"

// planGrace is how long a canceled plan has to exit. It has no state to save.
const planGrace = 5 * time.Second

// Plan describes what an apply would do.
type Plan struct {
	// ID identifies the plan for approval.
	ID      string
	Summary cloudv1.PlanSummary
	Changes []cloudv1.PlanChange
}

// describe returns "address (action)" for each change that matches.
func (p *Plan) describe(match func(cloudv1.PlanChange) bool) []string {
	var out []string
	for _, c := range p.Changes {
		if match(c) {
			out = append(out, fmt.Sprintf("%s (%s)", c.Address, c.Action))
		}
	}
	return out
}

// PlanError reports the first error of a failed plan.
type PlanError struct{ Failure *tofu.Failure }

func (e *PlanError) Error() string { return "plan failed: " + e.Failure.String() }

// Plan returns what applying spec would do, without changing anything. OpenTofu errors are returned
// as [*PlanError].
func (s *Service) Plan(ctx context.Context, spec Spec) (*Plan, error) {
	return s.plan(ctx, spec, nil)
}

// plan plans against state, or against the current state if state is nil.
func (s *Service) plan(ctx context.Context, spec Spec, state []byte) (*Plan, error) {
	if err := s.setUpError(); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := context.AfterFunc(s.ctx, cancel)
	defer stop()
	select {
	case s.plans <- struct{}{}:
		defer func() { <-s.plans }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	credential, revoke := s.grantRead(readGrant{uid: spec.UID})
	defer revoke()
	req := tofu.Request{
		Run: rand.Text()[:8], Tenant: spec.Tenant, Tofu: s.Tofu.Path, Template: s.template, PlanOnly: true,
		// The last stage includes the earlier ones.
		Stages: spec.Stages[len(spec.Stages)-1:], Guard: spec.Guard,
		Credential: credential,
		Passphrase: rand.Text() + rand.Text(), // replaced below if the tenant has a state
		Deadline:   s.Now().Add(s.Deadline), Grace: planGrace, State: state,
	}
	err := s.Store.View(ctx, func(r store.Reader) error {
		rec, err := ReadRecord(r, spec.UID)
		if err != nil || rec.State == nil {
			return err
		}
		if state == nil {
			if req.State, err = readState(r, rec); err != nil {
				return err
			}
		}
		req.Passphrase, err = readPassphrase(r, s.Root, spec.UID)
		return err
	})
	if err != nil {
		return nil, err
	}
	outcome, err := s.planIn(ctx, tofu.Dir(filepath.Join(s.Dir, plansDir, req.Run)), s.dir(spec.UID), req)
	if err != nil {
		return nil, err
	}
	s.observe(spec.UID, spec.Tenant, outcome)
	if outcome.Error != nil {
		return nil, &PlanError{outcome.Error}
	}
	return &Plan{ID: outcome.Plan, Summary: outcome.Progress.Plan, Changes: outcome.Changes}, nil
}

// planIn runs a plan in the temporary directory dir and then removes dir. tenant is the tenant's
// working directory, whose providers the plan shares.
func (s *Service) planIn(ctx context.Context, dir, tenant tofu.Dir, req tofu.Request) (*tofu.Outcome, error) {
	if !s.track() {
		return nil, errClosed
	}
	cleanup := func() {
		defer s.wg.Done()
		end := time.Now().Add(planGrace)
		bounded, cancel := context.WithTimeout(context.WithoutCancel(ctx), 4*planGrace)
		defer cancel()
		if err := errors.Join(dir.Wait(bounded, end, planGrace), dir.RemoveAll()); err != nil {
			s.Logger.Warn("failed to remove plan directory; will retry at next startup", "dir", string(dir), "error", err)
		}
	}
	err := dir.ShareProviders(tenant)
	if err == nil {
		err = s.start(ctx, dir, req)
	}
	if err != nil {
		cleanup()
		return s.notStarted(err), nil
	}
	if err := dir.Wait(ctx, req.Deadline, req.Grace); err != nil {
		_ = dir.Interrupt(req.Run)
		go cleanup()
		return nil, err
	}
	defer cleanup()
	outcome, err := dir.Outcome(req.Run)
	return &outcome, err
}

// track registers work that Close waits for; the caller must call wg.Done. It returns false if the
// service is closing.
func (s *Service) track() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.closed {
		s.wg.Add(1)
	}
	return !s.closed
}

// clearPlans removes plan directories left by a previous server process.
func (s *Service) clearPlans() error {
	root := filepath.Join(s.Dir, plansDir)
	if err := os.MkdirAll(root, 0o700); err != nil {
		return fmt.Errorf("create the directory for plans: %w", err)
	}
	entries, err := os.ReadDir(root)
	if err != nil {
		return fmt.Errorf("list plan directories: %w", err)
	}
	for _, e := range entries {
		if err := tofu.Dir(filepath.Join(root, e.Name())).RemoveAll(); err != nil && !errors.Is(err, tofu.ErrBusy) {
			return err
		}
	}
	return nil
}

// DriftCheck is the result of planning an unchanged configuration again.
type DriftCheck struct {
	// Digest is the [Spec.Digest] that was planned.
	Digest string    `json:"digest"`
	At     time.Time `json:"at"`
	// Changes lists the drifted resources as "address (action)".
	Changes []string `json:"changes,omitempty"`
}

// CheckDrift plans in the background, stores the result in [Record.Drift] and wakes the tenant if
// it needs an apply. It returns false if there is no spare capacity: applies have priority.
func (s *Service) CheckDrift(spec Spec) bool {
	if s.HasBacklog() {
		return false
	}
	select {
	case s.checks <- struct{}{}:
	default:
		return false
	}
	if !s.track() {
		<-s.checks
		return false
	}
	go func() {
		defer s.wg.Done()
		defer func() { <-s.checks }()
		if err := panics.Catch(func() error { return s.checkDrift(s.ctx, spec) }); err != nil && s.ctx.Err() == nil {
			s.Logger.Warn("drift check failed", "tenant", spec.Tenant, "error", err)
		}
	}()
	return true
}

func (s *Service) checkDrift(ctx context.Context, spec Spec) error {
	before, err := s.Record(ctx, spec.UID)
	if err != nil {
		return err
	}
	result, planErr := s.Plan(ctx, spec)
	if ctx.Err() != nil {
		return ctx.Err()
	}
	drifted := false
	err = s.withRecord(ctx, spec.UID, func(tx store.Tx, rec *Record) error {
		if !sameState(rec, before) {
			return nil // The plan is stale.
		}
		if planErr == nil {
			drifted = rec.recordDrift(spec.Digest, result, s.Now().UTC())
		} else {
			// Record the attempt, so that it is not repeated until the next check is due.
			rec.Drift = &DriftCheck{Digest: spec.Digest, At: s.Now().UTC()}
		}
		return rec.write(tx)
	})
	if drifted {
		s.Wake(spec.Tenant)
	}
	return errors.Join(planErr, err)
}

// sameState reports whether no run or state write happened between two reads of a record.
func sameState(a, b *Record) bool {
	idle := a.Run == nil && b.Run == nil
	sameTenant := a.UID == b.UID && a.Tenant == b.Tenant
	return idle && sameTenant && a.FinishedRuns == b.FinishedRuns && a.stateVersion() == b.stateVersion()
}

// recordDrift stores the result of a drift check and reports whether the tenant needs to be
// reconciled. It unblocks a tenant whose plan is no longer destructive.
func (rec *Record) recordDrift(digest string, p *Plan, now time.Time) bool {
	rec.Drift = &DriftCheck{Digest: digest, At: now, Changes: p.describe(func(cloudv1.PlanChange) bool { return true })}
	last := rec.Last
	if last == nil || last.Result != string(tofu.Blocked) || last.Digest != digest {
		return len(rec.Drift.Changes) > 0
	}
	blocked := p.describe(func(c cloudv1.PlanChange) bool { return c.Blocked })
	if last.Plan == p.ID && slices.Equal(last.Blocked, blocked) {
		return false
	}
	last.Plan, last.Blocked = p.ID, blocked
	if len(blocked) == 0 {
		rec.Failures, rec.RetryAt = 0, time.Time{}
	}
	return true
}
