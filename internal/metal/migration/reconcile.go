package migration

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

// Step is a step of a migration on its destination. The values are stored.
//
//	lock → [image → import] → snapshot ⇄ copy ─┬─ cold: stop → copy → install → launch → start ─┬→ ready
//	                                           └─ live: install → launch → live → start → release ┘
//	ready → destroy → completed
//	any of the above but destroy and completed → [halt] → restore → remove → unlock → rolled back
type Step string

// Steps.
const (
	StepLock       Step = "lock"     // lock the source and reserve capacity
	StepImage      Step = "image"    // copy the base image
	StepImport     Step = "import"   // verify the base image and add it to the library
	StepSnapshot   Step = "snapshot" // seal what the guest has written so far
	StepCopy       Step = "copy"     // copy the latest snapshot
	StepStop       Step = "stop"     // shut the guest down
	StepInstall    Step = "install"  // assemble the disk
	StepLaunch     Step = "launch"   // launch a paused process
	StepLive       Step = "live"     // mirror the disk and move the memory
	StepStart      Step = "start"    // run the guest; there is no automatic rollback from here on
	StepRelease    Step = "release"  // kill the source's paused process
	StepReady      Step = "ready"
	StepDestroy    Step = "destroy" // delete the source's copy
	StepCompleted  Step = "completed"
	StepHalt       Step = "halt"    // kill this host's copy
	StepRestore    Step = "restore" // run the source's copy
	StepRemove     Step = "remove"  // wait for the teardown of this host's copy
	StepUnlock     Step = "unlock"  // unlock the source
	StepRolledBack Step = "rolled-back"
)

func (s Step) ended() bool { return s == StepCompleted || s == StepRolledBack }

func (s Step) rollingBack() bool {
	return slices.Contains([]Step{StepHalt, StepRestore, StepRemove, StepUnlock, StepRolledBack}, s)
}

func (p Progress) phase() metalv1.MigrationPhase {
	preparingBoot := !p.Live && (p.Step == StepInstall || p.Step == StepLaunch)
	switch s := p.Step; {
	case s.ended() || s == StepReady:
		return ""
	case s.rollingBack():
		return metalv1.MigrationRollback
	case s == StepLock:
		return metalv1.MigrationPreparing
	case s == StepDestroy:
		return metalv1.MigrationFinishing
	case p.Committed || preparingBoot:
		return metalv1.MigrationStarting
	case !p.Live && p.StoppedAt != nil:
		return metalv1.MigrationStopping
	}
	return metalv1.MigrationCopying
}

const (
	// stepTimeout is how long a step may keep failing without progress.
	stepTimeout = 10 * time.Minute
	// lockTimeout applies until the source is locked. It is shorter, because the address is
	// probably wrong if the source has never responded.
	lockTimeout = time.Minute
	// importTimeout is longer, because decompressing or downloading an image reports no progress.
	importTimeout = 6 * time.Hour

	minRetryDelay = 250 * time.Millisecond
	maxRetryDelay = 10 * time.Second
)

// DestinationController names the destination's controller.
const DestinationController = "migration"

// Controller returns the registration for the reconcile manager. Its keys are migration IDs.
func (d *Destination) Controller() reconcile.Controller {
	return reconcile.Controller{
		Name: DestinationController, Sources: []reconcile.Source{{Query: store.Query{Kind: Records.Kind.Name}}},
		Reconciler: d, Workers: 64, BackoffMin: minRetryDelay, BackoffMax: maxRetryDelay, // a transfer occupies a worker
	}
}

// errSuperseded means that a request has moved the migration to another step.
var errSuperseded = errors.New("migration step was superseded")

// Reconcile runs the migration's current step and records the next one. That write queues the migration
// again.
func (d *Destination) Reconcile(ctx context.Context, id string) (reconcile.Result, error) {
	// Register the cancel function before reading the record. A concurrent request then either appears
	// in the record or interrupts the step.
	stepCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	d.interrupts.Store(id, cancel)
	defer d.interrupts.Delete(id)
	r, err := load(ctx, d.Store, Records, id)
	switch {
	case errors.Is(err, ErrNotFound):
		return reconcile.Result{}, nil
	case err != nil:
		return reconcile.Result{}, fmt.Errorf("load migration: %w", err)
	case r.Status.Step == StepReady:
		return reconcile.Result{}, nil
	case r.Status.Step.ended():
		after, err := expire(ctx, d.Store, Records.Kind, r.Metadata, d.Now())
		return reconcile.Result{After: after}, err
	}
	if r.Status.Step.rollingBack() {
		stepCtx = headroom.Allow(stepCtx)
	}
	a := &attempt{Destination: d, record: r, vm: r.Spec.VirtualMachineID, source: d.Peer(id, r.Spec)}
	cause := a.step(stepCtx)
	if cause == nil || errors.Is(cause, errSuperseded) || stepCtx.Err() != nil {
		return reconcile.Result{After: time.Millisecond}, nil
	}
	if r.Status.awaitsShutdown(cause, d.Now()) {
		return reconcile.Result{After: minRetryDelay}, nil
	}
	d.Logger.WarnContext(ctx, "migration step failed", "migration", id, "vm", a.vm, "step", r.Status.Step, "error", cause)
	err = a.fail(ctx, cause)
	if err != nil && !errors.Is(err, errSuperseded) {
		return reconcile.Result{}, fmt.Errorf("record failed step: %w", err)
	}
	delay := minRetryDelay
	if retry := a.record.Status.Retry; retry != nil {
		failingFor := d.Now().Sub(retry.Since)
		delay = min(max(failingFor/4, minRetryDelay), maxRetryDelay)
	}
	return reconcile.Result{}, reconcile.RetryAfter(delay, cause)
}

// attempt takes the steps of one migration.
type attempt struct {
	*Destination
	record *Record
	vm     string
	source Peer
}

// update applies f to the stored record and refreshes a.record. It returns errSuperseded if the stored
// step differs from the one in a.record.
func (a *attempt) update(ctx context.Context, f func(tx store.Tx, r *Record) error) error {
	var r *Record
	err := a.Store.Update(ctx, func(tx store.Tx) (err error) {
		if r, err = get(tx, Records, a.record.Name); err != nil {
			return err
		}
		if r.Status.Step != a.record.Status.Step {
			return errSuperseded
		}
		if err := f(tx, r); err != nil {
			return err
		}
		return Records.Update(tx, r)
	})
	if err != nil {
		return err
	}
	if r.Status.Step != a.record.Status.Step {
		a.Logger.InfoContext(ctx, "migration step recorded", "migration", r.Name, "vm", a.vm, "step", r.Status.Step)
	}
	a.record = r
	return nil
}

// advance records next as the current step and clears the retry state. If f is not nil, it runs in the
// same transaction.
func (a *attempt) advance(ctx context.Context, next Step, f func(tx store.Tx, p *Progress) error) error {
	return a.update(ctx, func(tx store.Tx, r *Record) error {
		r.Status.Step = next
		r.Status.Retry = nil
		if f == nil {
			return nil
		}
		return f(tx, &r.Status)
	})
}

// fail records a step's failure. It starts the rollback if retrying is pointless and the guest has
// not run here.
func (a *attempt) fail(ctx context.Context, cause error) error {
	fault, permanent := classify(cause)
	status := a.record.Status
	canRollBack := !status.Committed && !status.Step.rollingBack()
	canRetry := !permanent && status.Step != StepLive && !status.timedOut(a.Now())
	startsRollback := canRollBack && !canRetry
	if startsRollback {
		ctx = headroom.Allow(ctx)
	} else {
		ctx = headroom.AllowPart(ctx) // Repeated failures must leave space for deletions.
	}
	return a.update(ctx, func(tx store.Tx, r *Record) error {
		p := &r.Status
		if p.Retry == nil {
			p.Retry = &Retry{Since: a.Now().UTC()}
		}
		if sourceRefused(p.Step, cause) {
			fault.Reason = metalv1.ReasonSourceRefused
		}
		p.Retry.Fault = fault
		if !startsRollback {
			return nil
		}
		p.Failure = &fault
		return rollBack(tx, r)
	})
}

// sourceRefused reports whether err is the source's own failure. In other steps, and with a rejected
// grant, an error from the source may be caused by the destination.
func sourceRefused(step Step, err error) bool {
	code := metalclient.ErrorCode(err)
	return (step == StepLock || step == StepSnapshot) && code != "" && code != metalv1.CodeForbidden
}

// awaitsShutdown reports whether err is the source's request to ask again, while its guest still has
// time to shut down.
func (p Progress) awaitsShutdown(err error, now time.Time) bool {
	if p.Step != StepStop || metalclient.ErrorCode(err) != metalv1.CodeUnavailable {
		return false
	}
	return now.Sub(*p.StoppedAt) < vm.ShutdownGrace
}

// timedOut reports whether the step has been failing for too long.
func (p Progress) timedOut(now time.Time) bool {
	timeout := stepTimeout
	switch {
	case !p.Imported:
		timeout = lockTimeout
	case p.Step == StepImport:
		timeout = importTimeout
	}
	return p.Retry != nil && now.Sub(p.Retry.Since) >= timeout
}

func isFull(err error) bool { return fsutil.IsFull(err) || errors.Is(err, store.ErrFull) }

// ErrTransfer means that the connection to the source has failed. Errors that wrap it must have a
// message that is safe to show to clients.
var ErrTransfer = errors.New("transfer failed")

// ReasonOf returns the reason to report with a fault that err caused, or "" if there is none.
func ReasonOf(err error) metalv1.FaultReason {
	switch {
	case errors.Is(err, errCannotShutDown):
		return metalv1.ReasonSourceRefused
	case errors.Is(err, vm.ErrLiveTimeout):
		return metalv1.ReasonLiveTimeout
	case errors.Is(err, vm.ErrUnsupportedHardware):
		return metalv1.ReasonUnsupportedHardware
	}
	return ""
}

// FaultOf describes the failure of a transfer in a way that is safe to show to clients.
func FaultOf(err error) metalv1.Fault {
	fault, _ := classify(err)
	return fault
}

// classify returns a fault that is safe to show to clients, and reports whether a retry would fail
// in the same way.
func classify(err error) (fault metalv1.Fault, permanent bool) {
	var remote *metalclient.Error
	var invalid *vm.InvalidError
	switch {
	case errors.As(err, &remote) && remote.Code != "":
		return metalv1.Fault{Code: remote.Code, Reason: ReasonOf(err), Message: "source: " + remote.Message}, !remote.Retryable
	case errors.As(err, &remote):
		return metalv1.Fault{Code: metalv1.CodeUnavailable, Message: "source: not a metald coordination API"}, false
	case errors.As(err, &invalid):
		return metalv1.Fault{Code: metalv1.CodeInvalidRequest, Message: invalid.Error()}, true
	case isFull(err):
		return metalv1.Fault{Code: metalv1.CodeInsufficientCapacity, Message: "the destination's file system is full"}, true
	}
	for _, known := range []struct {
		err       error
		code      string
		permanent bool
	}{
		{vm.ErrInsufficientCapacity, metalv1.CodeInsufficientCapacity, true},
		{vm.ErrConflict, metalv1.CodeConflict, true},
		{image.ErrConflict, metalv1.CodeImageContentConflict, true},
		{image.ErrIntegrity, metalv1.CodeImageIntegrityFailed, true},
		{vm.ErrVolumeUnusable, metalv1.CodeInternal, true},
		{errLaunch, metalv1.CodeInternal, true},
		{image.ErrFetching, metalv1.CodeUnavailable, false},
		{image.ErrUnavailable, metalv1.CodeUnavailable, false},
		{vm.ErrStorageUnavailable, metalv1.CodeUnavailable, false},
		{ErrPending, metalv1.CodeUnavailable, false},
		{ErrTransfer, metalv1.CodeUnavailable, false},
	} {
		if errors.Is(err, known.err) {
			if rejected, ok := errors.AsType[*vm.RejectedError](err); ok {
				err = rejected // drop the wrapping errors, which may contain host paths
			}
			return metalv1.Fault{Code: known.code, Reason: ReasonOf(err), Message: err.Error()}, known.permanent
		}
	}
	return metalv1.Fault{Code: metalv1.CodeInternal, Message: "a migration step failed; the cause is in the destination's log"}, false
}
