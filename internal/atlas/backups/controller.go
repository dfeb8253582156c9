package backups

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/backups/repository"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	maxAttempts = 8
	// maxInterruptions is how often a backup starts over for a snapshot. Further snapshots wait, and may fail.
	maxInterruptions = 2
	// waitDeadline is how long a backup waits for its VM to become available.
	waitDeadline = time.Hour
	// startDeadline is how long after the request a copy may still begin.
	startDeadline = 24 * time.Hour
)

// waitError says what a backup is waiting for. It does not count as a failed attempt.
type waitError string

func (e waitError) Error() string { return "waiting for " + string(e) }

func waitFor(format string, args ...any) error { return waitError(fmt.Sprintf(format, args...)) }

var errVMDeleted = errors.New("the virtual machine was deleted")

// attempts is what the server remembers about its work on one backup. The manager's backoff would not do,
// because each failure is reported in the status, and every change ends that backoff.
type attempts struct {
	uid      string
	deleting bool

	failures      int
	interruptions int
	waitingSince  time.Time
	notBefore     time.Time
	// full is set once an earlier backup has turned out to be unusable as a parent.
	full bool
}

func (s *Service) attemptsOf(b *atlas.Backup) *attempts {
	value, _ := s.attempts.Load(b.Name)
	a, _ := value.(*attempts)
	if a == nil || a.uid != b.UID || a.deleting != b.Deleting() {
		a = &attempts{uid: b.UID, deleting: b.Deleting()}
		s.attempts.Store(b.Name, a)
	}
	return a
}

// record schedules the attempt that follows failure. It returns the reason and message to report, which is
// reasonFailed if it is time to give up.
func (a *attempts) record(failure error, now time.Time) (reason, message string) {
	if errors.Is(failure, errVMDeleted) {
		return reasonFailed, failure.Error()
	}
	if wait, waiting := errors.AsType[waitError](failure); waiting {
		a.waitingSince = cmp.Or(a.waitingSince, now)
		waited := now.Sub(a.waitingSince)
		a.notBefore = now.Add(min(time.Second+waited/4, recheckInterval))
		if waited >= waitDeadline {
			return reasonFailed, fmt.Sprintf("gave up after %s of %s", waitDeadline, wait)
		}
		return reasonPending, wait.Error()
	}
	a.failures++
	a.waitingSince = time.Time{}
	a.notBefore = now.Add(retry.Delay(a.failures, 2*time.Second, 5*time.Minute))
	if a.failures >= maxAttempts {
		return reasonFailed, fmt.Sprintf("gave up after %d attempts: %s", a.failures, failure)
	}
	return reasonRetrying, fmt.Sprintf("attempt %d of %d failed: %s", a.failures, maxAttempts, failure)
}

// hasLeftovers reports whether an attempt that did not report success may have written to the blob store.
// The location is recorded before an attempt, and cleared once its data is gone.
func hasLeftovers(b *atlas.Backup) bool { return !wasStored(b) && b.Status.Location != "" }

func needsWork(b *atlas.Backup) bool {
	if b.Deleting() {
		return slices.Contains(b.Finalizers, atlasv1.Finalizer)
	}
	return atlas.BackupUnfinished(b) || hasLeftovers(b)
}

func (s *Service) reconcileBackup(ctx context.Context, name string) (reconcile.Result, error) {
	b, err := atlas.Load(ctx, s.cfg.Store, atlas.Backups, name)
	if err != nil {
		return reconcile.Result{}, fmt.Errorf("get backup %s: %w", name, err)
	}
	if b != nil && b.Labels[atlasv1.LabelVirtualMachine] != b.Spec.VirtualMachine {
		err := s.edit(ctx, b, func(b *atlas.Backup) { setVM(b, b.Spec.VirtualMachine) })
		return reconcile.Result{}, ignoreDeleted(err) // the change causes another reconcile
	}
	if b == nil || !needsWork(b) {
		s.attempts.Delete(name)
		return reconcile.Result{}, nil
	}
	a := s.attemptsOf(b)
	if wait := time.Until(a.notBefore); wait > 0 {
		return reconcile.Result{After: wait}, nil
	}
	switch {
	case b.Deleting():
		err = s.finalize(ctx, b)
	case hasLeftovers(b):
		err = s.settle(ctx, b)
	default:
		err = s.start(ctx, b, a)
	}
	if ignoreDeleted(err) == nil || ctx.Err() != nil {
		return reconcile.Result{After: recheckInterval}, ctx.Err()
	}
	return reconcile.Result{After: time.Second}, ignoreDeleted(s.reportFailure(ctx, b, a, err))
}

func (s *Service) reportFailure(ctx context.Context, b *atlas.Backup, a *attempts, failure error) error {
	reason, message := a.record(failure, time.Now())
	if errors.Is(failure, syscall.ENOSPC) {
		message += "; enlarge the blob store, delete backups, or lower spec.retention of a policy"
	}
	_, waiting := errors.AsType[waitError](failure)
	if reason == reasonFailed && atlas.BackupUnfinished(b) && !b.Deleting() {
		s.attempts.Delete(b.Name) // free its space at once
	}
	return s.edit(ctx, b, func(b *atlas.Backup) {
		switch {
		case b.Deleting() && waiting:
			setState(b, b.Status.State, reasonDeleting, failure.Error())
		case b.Deleting():
			setState(b, b.Status.State, reasonUndeletable, failure.Error())
		case !atlas.BackupUnfinished(b): // keep its outcome
		case reason == reasonFailed:
			setState(b, atlasv1.BackupFailed, reason, message)
		default:
			setState(b, atlasv1.BackupPending, reason, message)
		}
	})
}

// start copies the VM of b, or queues b if too many copies are running.
func (s *Service) start(ctx context.Context, b *atlas.Backup, a *attempts) error {
	ready := atlas.ReadyCondition(b.Status.Readiness)
	if time.Since(b.CreatedAt) > startDeadline {
		message := fmt.Sprintf("not stored within %s of the request: %s", startDeadline, ready.Message)
		return s.edit(ctx, b, func(b *atlas.Backup) { setState(b, atlasv1.BackupFailed, reasonFailed, message) })
	}
	from, err := view(ctx, s.cfg.Store, func(r store.Reader) (*origin, error) { return loadOrigin(r, b) })
	if err != nil {
		return err
	}
	if err := s.yieldToSnapshot(ctx, b); err != nil {
		return err
	}
	release, full := s.copies.acquire(b.Name,
		limit{"of virtual machine " + from.vm.Name, 1}, limit{"on host " + from.host.Name, maxCopiesPerHost}, limit{"in the region", maxCopies})
	if release != nil {
		defer release()
		return s.take(ctx, b, from, a)
	}
	a.waitingSince = time.Time{}
	message := "waiting for other backups " + full
	if message == ready.Message {
		return nil
	}
	return s.edit(ctx, b, func(b *atlas.Backup) { setState(b, atlasv1.BackupPending, reasonPending, message) })
}

// settle finds out what became of an interrupted attempt. It records the backup if that was committed, and
// otherwise deletes what was written.
func (s *Service) settle(ctx context.Context, b *atlas.Backup) error {
	switch r, err := s.open(ctx, b); {
	case err == nil:
		if from, err := view(ctx, s.cfg.Store, func(r store.Reader) (*origin, error) { return loadOrigin(r, b) }); err == nil {
			task.Export{Client: s.cfg.Connect(from.host), VMID: from.vm.Status.ID, ID: r.description.ExportID}.Close(ctx)
		}
		return s.edit(ctx, b, func(b *atlas.Backup) { setStored(b, r) })
	case errors.Is(err, repository.ErrDamaged):
		return s.edit(ctx, b, func(b *atlas.Backup) { setDamaged(b, err) })
	case !errors.Is(err, repository.ErrNotFound):
		return err
	}
	repo, err := s.keys.repositoryOf(ctx, b)
	if err != nil {
		return err
	}
	if err := s.freeSpace(ctx, repo, idOf(b), nil); err != nil {
		return err
	}
	return s.edit(ctx, b, func(b *atlas.Backup) { b.Status.Location = "" })
}

// finalize deletes the data of a deleted backup, and then its record.
func (s *Service) finalize(ctx context.Context, b *atlas.Backup) error {
	users, err := view(ctx, s.cfg.Store, func(r store.Reader) ([]string, error) { return restoresOf(r, b) })
	if err != nil {
		return err
	}
	if len(users) > 0 {
		return waitFor("the end of restore %s", atlas.Abbreviate(users, 5))
	}
	if b.Status.Location != "" {
		if err := s.deleteData(ctx, b); err != nil {
			return err
		}
	}
	return s.cfg.Store.Update(ctx, func(tx store.Tx) error {
		if err := tx.DeleteBlob(releasedBlob(b)); err != nil {
			return fmt.Errorf("delete the list of its data: %w", err)
		}
		return edit(tx, b, func(b *atlas.Backup) { atlas.RemoveFinalizer(&b.Metadata) })
	})
}

func (s *Service) deleteData(ctx context.Context, b *atlas.Backup) error {
	reason := atlas.ReadyCondition(b.Status.Readiness).Reason
	if isGood(b) && reason != reasonDeleting && reason != reasonUndeletable {
		if err := s.edit(ctx, b, func(b *atlas.Backup) { setState(b, b.Status.State, reasonDeleting, "deleting the data") }); err != nil {
			return err
		}
	}
	repo, err := s.keys.repositoryOf(ctx, b)
	if err != nil {
		return err
	}
	released, err := s.release(ctx, repo, b)
	if err != nil {
		return err
	}
	call, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	switch err := repo.Delete(call, idOf(b)); {
	case errors.Is(err, repository.ErrBusy):
		return waitFor("a running backup that builds on this one")
	case err != nil:
		return fmt.Errorf("delete from the blob store: %w", err)
	}
	return s.freeSpace(ctx, repo, idOf(b), released)
}

// restoresOf returns the names of the restores that need b, which include those of clones.
func restoresOf(r store.Reader, b *atlas.Backup) (names []string, _ error) {
	restores, err := atlas.UnfinishedRestores(r, atlas.BySpec, atlas.Reference("backup", b.Name))
	for _, restore := range restores {
		names = append(names, restore.Name)
	}
	return names, err
}
