package apply

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
)

// Spec describes a run.
type Spec struct {
	UID, Tenant string
	// Trigger is a short, human-readable reason for the run.
	Trigger string
	// Destroy marks a run that destroys the tenant's resources. Partial marks one that leaves
	// unreachable machines to a later run.
	Destroy, Partial bool
	// Addresses holds the address at which the run reaches each machine, by machine name.
	Addresses map[string]string
	// Digest identifies the inputs. It becomes [Record.Applied] if the run succeeds.
	Digest string
	Stages []tofu.Stage
	Guard  tofu.Guard
	// Slots lists the slots that the run may modify.
	Slots []string
	// ImportSlots lists the slots whose machines an earlier run may have created without recording
	// them. The run imports those that exist.
	ImportSlots []string
	// Precondition, if set, is checked in the transaction that records the start. Begin returns its
	// error.
	Precondition func(store.Reader) error
}

// Begin recovers any states left by earlier runs and starts a run in the background. The tenant is
// woken once the run has been settled. Begin returns ErrRunning, ErrSaturated or ErrHeld if the run
// cannot start now.
func (s *Service) Begin(ctx context.Context, spec Spec) error {
	if err := s.setUpError(); err != nil {
		return err
	}
	if err := s.acquire(spec.UID, spec.Tenant, false); err != nil {
		if errors.Is(err, ErrSaturated) {
			return cmp.Or(s.recordQueued(ctx, spec), err)
		}
		return err
	}
	run, err := s.begin(ctx, spec)
	if err != nil {
		s.release(spec.UID)
		return err
	}
	s.monitor(spec.UID, spec.Tenant, *run)
	return nil
}

func (s *Service) begin(ctx context.Context, spec Spec) (*Run, error) {
	dir := s.dir(spec.UID)
	busy, err := dir.Busy()
	if err != nil {
		return nil, err
	}
	if busy {
		return nil, fmt.Errorf("%w: %s is locked", ErrRunning, dir)
	}
	if err := s.recoverStates(ctx, spec.UID, spec.Tenant); err != nil {
		return nil, err
	}
	credential := rand.Text()
	now := s.Now()
	run := &Run{
		Trigger: spec.Trigger, Destroy: spec.Destroy, Partial: spec.Partial, Digest: spec.Digest, Addresses: spec.Addresses,
		ImportSlots: spec.ImportSlots, Credential: hashCredential(credential),
		Started: now, Deadline: now.Add(s.Deadline), Grace: s.Grace,
	}
	req := tofu.Request{
		Tenant: spec.Tenant, Tofu: s.Tofu.Path, Template: s.template, Stages: spec.Stages, Guard: spec.Guard,
		Credential: credential, Deadline: run.Deadline, Grace: run.Grace, Lease: s.newLease(),
	}
	err = s.withRecord(ctx, spec.UID, func(tx store.Tx, rec *Record) (err error) {
		if rec.Run != nil {
			return ErrRunning
		}
		if !spec.Destroy && rec.Holds(configDigest(spec.Digest)) {
			return ErrHeld
		}
		if spec.Precondition != nil {
			if err := spec.Precondition(tx); err != nil {
				return err
			}
		}
		if req.Passphrase, err = ensurePassphrase(tx, s.Root, spec.UID); err != nil {
			return err
		}
		if req.State, err = readState(tx, rec); err != nil {
			return err
		}
		run.ProjectionCurrent = rec.State != nil && rec.State.Version == rec.ProjectedVersion
		if err := revokeApproval(tx, spec.Tenant, rec); err != nil {
			return err
		}
		run.Approval = rec.Approval
		if run.Approval != nil {
			req.Guard.Approved = run.Approval.Plan
		}
		run.ID = newID()
		if rec.Queued != nil {
			run.ID = rec.Queued.ID
		}
		rec.Tenant = spec.Tenant
		rec.Run = run
		rec.Lock = reservedLock(run)
		rec.Owner = s.Replica
		rec.Queued = nil
		rec.Hold = nil
		alreadyDirty := func(slot string) bool { return slices.Contains(rec.DirtySlots, slot) }
		run.DirtySlots = slices.DeleteFunc(slices.Clone(spec.Slots), alreadyDirty)
		rec.markDirty(spec.Slots)
		return errors.Join(putApply(tx, rec, runningApply(*run, tofu.Progress{})), rec.write(tx))
	})
	if err != nil {
		return nil, err
	}
	req.Run = run.ID
	s.Logger.InfoContext(ctx, "apply started", "tenant", spec.Tenant, "run", run.ID, "trigger", spec.Trigger)
	if err := s.start(ctx, dir, req); err != nil {
		settleErr := s.settle(context.WithoutCancel(ctx), spec.UID, s.notStarted(err))
		return nil, errors.Join(fmt.Errorf("start run %s of tenant %q: %w", run.ID, spec.Tenant, err), settleErr)
	}
	if err := s.stopIfHeld(ctx, spec.UID, run.ID); err != nil {
		s.Logger.WarnContext(ctx, "failed to check whether the apply was canceled during startup", "tenant", spec.Tenant, "run", run.ID, "error", err)
	}
	return run, nil
}

// stopIfHeld interrupts a run that was canceled before its process existed.
func (s *Service) stopIfHeld(ctx context.Context, uid, run string) error {
	rec, err := s.Record(context.WithoutCancel(ctx), uid)
	if err != nil || !rec.isCanceled(run) {
		return err
	}
	return s.dir(uid).Interrupt(run)
}

// monitor waits in the background for a run to exit, then settles it and releases the tenant.
func (s *Service) monitor(uid, tenant string, run Run) {
	s.wg.Go(func() {
		defer s.Wake(tenant)
		defer s.release(uid)
		ctx, stop := context.WithCancel(s.ctx)
		defer stop()
		s.wg.Go(func() { s.publish(ctx, uid, run) })
		err := s.dir(uid).Wait(s.ctx, run.Deadline, run.Grace)
		if s.ctx.Err() != nil {
			return // The next server process adopts the run.
		}
		if err == nil {
			// After a panic, the controller settles the run and reports it.
			err = panics.Catch(func() error { return s.settleOwn(uid, run.ID) })
		}
		if err != nil && s.ctx.Err() == nil {
			s.Logger.Error("failed to settle run; will retry", "tenant", tenant, "run", run.ID, "error", err)
		}
	})
}

// Settle records the result of a run that exited while it was not being monitored, if there is one.
// It returns ErrRunning if a run is still active, or if it is remote and its lease has not expired.
func (s *Service) Settle(ctx context.Context, uid, tenant string) error {
	if err := s.acquire(uid, tenant, true); err != nil {
		return err
	}
	defer s.release(uid)
	busy, err := s.dir(uid).Busy()
	if err != nil {
		return err
	}
	if busy {
		return ErrRunning
	}
	var abandoned *tofu.Outcome
	err = s.Store.View(ctx, func(r store.Reader) error {
		rec, err := ReadRecord(r, uid)
		if err != nil || rec.Run == nil || !s.isRemote(rec) {
			return err
		}
		abandoned = &tofu.Outcome{
			Result: tofu.Killed, Finished: s.Now(),
			Error: &tofu.Failure{Summary: fmt.Sprintf("Replica %s stopped responding; the run will be retried", rec.Owner)},
		}
		return s.checkAbandoned(r, rec)
	})
	if err != nil {
		return err
	}
	return s.settle(ctx, uid, abandoned)
}

// settle recovers the states that an exited run left behind, and records its outcome and the new
// projection. It is idempotent, so it can be repeated after a crash. known, if set, is the
// outcome of a run that has no process on this machine.
func (s *Service) settle(ctx context.Context, uid string, known *tofu.Outcome) error {
	rec, err := s.Record(ctx, uid)
	if err != nil || rec.Run == nil {
		return err
	}
	run := *rec.Run
	if err := s.recoverStates(ctx, uid, rec.Tenant); err != nil {
		return err
	}
	dir := s.dir(uid)
	outcome, err := dir.Outcome(run.ID)
	if known != nil {
		outcome, err = *known, nil
	} else if errors.Is(err, tofu.ErrNoOutcome) {
		outcome, err = s.killedOutcome(dir, run), nil
	}
	if err != nil {
		return err
	}
	outcome.Run = run.ID
	if outcome.Started.IsZero() {
		outcome.Started = run.Started
	}
	s.observe(uid, rec.Tenant, &outcome)
	// In-place updates cannot change the projection, so the pull can be skipped. Imports can, and
	// they do not appear in the progress.
	projectionUnchanged := run.ProjectionCurrent && len(run.ImportSlots) == 0 && outcome.Result == tofu.Succeeded && outcome.Progress.OnlyUpdates()
	var projected *projection
	var pullErr error
	after, err := s.Record(ctx, uid)
	if err != nil {
		return err
	}
	if !projectionUnchanged && after.State != nil && after.State.Version != after.ProjectedVersion {
		projected, pullErr = s.project(ctx, uid)
	}
	switch {
	case errors.Is(pullErr, tofu.ErrPassphrase) || errors.Is(pullErr, secrets.ErrMismatch):
		// Retrying cannot help, and no later run can use this state either.
		outcome.Result = tofu.Failed
		outcome.Error = &tofu.Failure{Phase: tofu.PhaseSaving, Summary: "Failed to decrypt the state", Detail: pullErr.Error()}
	case pullErr != nil:
		// Leave the run unsettled: the controller must not act on a stale projection.
		return pullErr
	}
	err = s.withRecord(ctx, uid, func(tx store.Tx, rec *Record) error {
		if !rec.isRunning(run.ID) {
			return nil
		}
		if s.isRemote(rec) {
			if err := s.checkAbandoned(tx, rec); err != nil {
				return err
			}
		}
		rec.Logs = append(rec.Logs, run.ID)
		if err := errors.Join(s.appendLog(tx, rec), pruneLogs(tx, rec, s.KeepRuns)); err != nil {
			return err
		}
		switch {
		case projected != nil:
			rec.setProjection(projected)
		case projectionUnchanged:
			rec.ProjectedVersion = rec.State.Version
		}
		stopped := outcome.Result == tofu.Interrupted || outcome.Result == tofu.Killed
		if stopped && rec.isCanceled(run.ID) {
			outcome.Result = Canceled
			outcome.Error = &tofu.Failure{Summary: "Canceled by " + rec.Hold.By}
		}
		s.finishRun(rec, outcome)
		if err := appendHistory(tx, rec, run, outcome); err != nil {
			return err
		}
		return rec.write(tx)
	})
	if err != nil {
		return err
	}
	s.leases.Delete(uid)
	s.Logger.InfoContext(ctx, "apply finished", "tenant", rec.Tenant, "run", run.ID, "result", outcome.Result, "error", errorMessage(outcome))
	return dir.Prune(s.KeepRuns)
}

// killedOutcome returns an outcome for a run that exited without writing one.
func (s *Service) killedOutcome(dir tofu.Dir, run Run) tofu.Outcome {
	progress, err := dir.Progress(run.ID)
	if err != nil {
		progress = tofu.Progress{} // The file may be truncated.
	}
	return tofu.Outcome{
		Run: run.ID, Result: tofu.Killed, Progress: progress, Started: run.Started, Finished: s.Now(),
		Error: &tofu.Failure{Phase: progress.Phase, Summary: "The run was killed and will be retried"},
	}
}

// finishRun moves rec.Run to rec.Last, releases the state lock and schedules any retry.
func (s *Service) finishRun(rec *Record, o tofu.Outcome) {
	rec.Last = &RunResult{
		ID: rec.Run.ID, Destroy: rec.Run.Destroy, Digest: rec.Run.Digest,
		Result: string(o.Result), Message: errorMessage(o), Blocked: o.Blocked, At: o.Finished,
	}
	if len(o.Blocked) > 0 {
		rec.Last.Plan = o.Plan
	}
	if c := rec.Drift; c != nil && c.Digest == rec.Run.Digest {
		rec.Last.KnownDrift = c.Changes
	}
	if o.Result == tofu.Succeeded || o.Result == tofu.Blocked {
		rec.Approval = nil // It has been used, or the plan has changed.
	}
	switch o.Result {
	case tofu.Succeeded:
		rec.Applied = rec.Run.Digest
		rec.Failures = 0
		rec.RetryAt = time.Time{}
		rec.Drift = nil
		rec.Hold = nil
		rec.clearDirty(rec.Run.ImportSlots) // The run has imported the machines that exist.
		if rec.Run.Destroy {
			rec.Applied = ""
		}
		if rec.Run.Destroy && !rec.Run.Partial {
			rec.DirtySlots = nil
		}
	case tofu.Interrupted, Canceled:
		rec.RetryAt = time.Time{} // Not a configuration error, so no backoff.
	case tofu.Killed:
		rec.backOff(s.Now(), s.BackoffMin/10, s.BackoffMax) // Probably transient.
	default:
		if o.Error != nil && (o.Error.Phase == tofu.PhasePreparing || o.Error.Phase == tofu.PhasePlanning) {
			// The run created nothing. Forget its slots, so that their node group can be deleted even
			// if its provider never works.
			rec.clearDirty(rec.Run.DirtySlots)
		}
		if o.Error != nil && o.Error.NotStarted {
			// Use a shorter backoff: an attempt is cheap, and should come soon after the server is repaired.
			rec.backOff(s.Now(), s.BackoffMin, max(s.BackoffMin, s.BackoffMax/10))
			break
		}
		rec.backOff(s.Now(), s.BackoffMin, s.BackoffMax)
	}
	if o.Result != tofu.Succeeded {
		rec.Applied = "" // The configuration may be partially applied.
	}
	rec.Run, rec.Lock = nil, nil
}

func (rec *Record) backOff(now time.Time, initial, maxDelay time.Duration) {
	rec.Failures++
	rec.RetryAt = now.Add(retry.Delay(rec.Failures, initial, maxDelay))
}

func errorMessage(o tofu.Outcome) string {
	if o.Error == nil {
		return ""
	}
	return o.Error.String()
}

// recoverStates stores the states that runs left on disk, oldest first. Corrupt or conflicting states
// are quarantined. Machines that only such a state records are found again through [Record.DirtySlots].
func (s *Service) recoverStates(ctx context.Context, uid, tenant string) error {
	left, err := s.dir(uid).Leftovers()
	if err != nil {
		return err
	}
	for _, l := range left {
		err := l.Err
		if err == nil {
			err = s.withRecord(ctx, uid, func(tx store.Tx, rec *Record) error {
				if s.isRemote(rec) {
					return fmt.Errorf("%w: replica %s has applied the tenant since", ErrStateConflict, rec.Owner)
				}
				rec.Tenant = tenant
				by := "leftover"
				if rec.Run != nil {
					by = rec.Run.ID
				}
				return s.putState(tx, rec, by, l.Body)
			})
		}
		switch {
		case l.Err != nil, errors.Is(err, ErrStateConflict):
			path, moveErr := l.Quarantine()
			if moveErr != nil {
				return moveErr
			}
			s.Logger.ErrorContext(ctx, "quarantined unusable leftover state; keeping the stored state", "tenant", tenant, "file", path, "error", err)
		case err != nil:
			return fmt.Errorf("recover state from %s: %w", l.Path, err)
		default:
			s.Logger.InfoContext(ctx, "recovered leftover state", "tenant", tenant, "serial", l.Serial)
			if err := l.Remove(); err != nil {
				return err
			}
		}
	}
	return nil
}

// Record returns the tenant's record; see [ReadRecord].
func (s *Service) Record(ctx context.Context, uid string) (rec *Record, err error) {
	err = s.Store.View(ctx, func(r store.Reader) (err error) {
		rec, err = ReadRecord(r, uid)
		return err
	})
	return rec, err
}

// Interrupt asks the tenant's active run, if any, to save its state and exit.
func (s *Service) Interrupt(ctx context.Context, uid string) error {
	rec, err := s.Record(ctx, uid)
	if err != nil || rec.Run == nil {
		return err
	}
	if !s.isRemote(rec) {
		return s.dir(uid).Interrupt(rec.Run.ID)
	}
	return s.withRecord(ctx, uid, func(tx store.Tx, current *Record) error {
		if !current.isRunning(rec.Run.ID) || current.Run.Interrupt {
			return nil
		}
		current.Run.Interrupt = true
		return current.write(tx)
	})
}

// Erase deletes a tenant's working directory, state, key, applies and cached secrets, and its
// records of every kind. It is idempotent, and returns ErrRunning while a run is active on this
// machine.
func (s *Service) Erase(ctx context.Context, uid string) error {
	if s.IsActive(uid) {
		return ErrRunning
	}
	err := s.dir(uid).RemoveAll()
	if errors.Is(err, tofu.ErrBusy) {
		return ErrRunning
	}
	if err != nil {
		return err
	}
	s.secrets.Delete(uid)
	s.mu.Lock()
	delete(s.startFailures, uid)
	s.mu.Unlock()
	return s.withRecord(ctx, uid, func(tx store.Tx, rec *Record) error {
		infos, err := tx.Blobs(blobName(uid, ""))
		if err != nil {
			return fmt.Errorf("list the data of tenant %s: %w", uid, err)
		}
		for _, info := range infos {
			if err := tx.DeleteBlob(info.Name); err != nil {
				return fmt.Errorf("erase tenant %s: %w", uid, err)
			}
		}
		return errors.Join(pruneApplies(tx, rec, 0), pruneLogs(tx, rec, 0), tx.Trim(versionTable, uid, math.MaxInt64))
	})
}

func hashCredential(credential string) []byte {
	sum := sha256.Sum256([]byte(credential))
	return sum[:]
}
