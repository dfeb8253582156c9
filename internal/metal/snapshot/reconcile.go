package snapshot

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

// Reconcile implements [reconcile.Reconciler].
func (s *Store) Reconcile(ctx context.Context, id string) (reconcile.Result, error) {
	r, err := s.load(ctx, id)
	switch {
	case errors.Is(err, store.ErrNotFound):
		return reconcile.Result{}, nil
	case err != nil:
		return reconcile.Result{}, fmt.Errorf("load snapshot: %w", err)
	case r.Deleting():
		return reconcile.Result{}, s.remove(ctx, id)
	case r.Status.Phase == Sealing:
		return s.reconcileSealing(ctx, id)
	case r.Status.Status == metalv1.SnapshotUploading || (r.Status.Phase == Staging && r.Status.Status == metalv1.SnapshotStaged):
		return reconcile.Result{}, s.stageAndUpload(ctx, r)
	}
	left := r.Status.UsedAt.Add(retention).Sub(s.Now())
	if left > 0 {
		return reconcile.Result{After: left}, nil
	}
	s.Logger.Info("deleting expired snapshot", slog.String("snapshot", id), slog.String("vm", r.Spec.VM))
	return reconcile.Result{}, s.remove(ctx, id)
}

// reconcileSealing removes a snapshot that a failed Create could not clean up.
func (s *Store) reconcileSealing(ctx context.Context, id string) (reconcile.Result, error) {
	if _, ok := s.creating.Load(id); ok {
		return reconcile.Result{After: sealingPollInterval}, nil
	}
	// Create may have finished since the record was loaded.
	r, err := s.load(ctx, id)
	if err != nil || r.Status.Phase != Sealing {
		return reconcile.Result{}, err
	}
	return reconcile.Result{}, s.remove(ctx, id)
}

// stageAndUpload stages the snapshot and uploads it if requested. Delete cancels it.
func (s *Store) stageAndUpload(ctx context.Context, r *Record) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	s.mu.Lock()
	s.working[r.Name] = cancel
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		delete(s.working, r.Name)
		s.mu.Unlock()
	}()
	err := s.tryStage(ctx, r)
	if err == nil && r.Status.Status == metalv1.SnapshotUploading {
		err = s.upload(ctx, r.Name)
	}
	if errors.Is(err, errDeleted) || errors.Is(context.Cause(ctx), errDeleted) {
		return nil // the deletion has queued another pass
	}
	if fault := faultOf(err); fault != nil && ctx.Err() == nil {
		s.Logger.Warn("snapshot failed", slog.String("snapshot", r.Name), slog.String("vm", r.Spec.VM), slog.String("error", fault.Message))
		// Until the failure is recorded, the snapshot cannot be deleted.
		return s.updateState(headroom.Allow(ctx), r.Name, func(st *State) {
			if st.UploadRequests == r.Status.UploadRequests { // a newer request may have working URLs
				st.Status = metalv1.SnapshotFailed
				st.Error = fault
			}
		})
	}
	return err
}

// tryStage calls stage, and makes the error permanent after maxStageAttempts consecutive failures.
func (s *Store) tryStage(ctx context.Context, r *Record) error {
	err := s.stage(ctx, r)
	_, deferred := reconcile.RetryDelay(err)
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case err == nil:
		delete(s.stageFailures, r.Name)
		return nil
	case deferred || ctx.Err() != nil || faultOf(err) != nil:
		return err
	}
	s.stageFailures[r.Name]++
	if s.stageFailures[r.Name] < maxStageAttempts {
		return err
	}
	delete(s.stageFailures, r.Name)
	s.Logger.Warn("failed to stage snapshot", slog.String("snapshot", r.Name), slog.Any("error", err))
	return stagingFailure(err)
}

func stagingFailure(err error) error {
	switch {
	case errors.Is(err, image.ErrIntegrity):
		return permanentf(metalv1.CodeImageIntegrityFailed, "%s", err)
	case errors.Is(err, image.ErrConflict):
		return permanentf(metalv1.CodeImageContentConflict, "the snapshot's image ref exists on this host with different content")
	case errors.Is(err, image.ErrUnavailable):
		return permanentf(metalv1.CodeUnavailable, "%s", err)
	}
	return permanentf(metalv1.CodeInternal, "failed to stage the snapshot; retry the upload or take a new snapshot")
}

// faultOf returns the fault for a permanent error, or nil if err should be retried.
func faultOf(err error) *metalv1.Fault {
	var failed *permanentError
	switch {
	case errors.As(err, &failed):
		return &failed.fault
	case errors.Is(err, vm.ErrInsufficientCapacity), fsutil.IsFull(err):
		return &metalv1.Fault{Code: metalv1.CodeInsufficientCapacity, Message: "insufficient storage to stage the snapshot; free space and retry the upload"}
	}
	return nil
}

// permanentError marks a snapshot as failed instead of being retried.
type permanentError struct{ fault metalv1.Fault }

func (e *permanentError) Error() string { return e.fault.Message }

func permanentf(code, format string, args ...any) error {
	return &permanentError{metalv1.Fault{Code: code, Message: fmt.Sprintf(format, args...)}}
}
