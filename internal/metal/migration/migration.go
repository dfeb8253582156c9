// Package migration moves VMs between hosts. The [Destination] drives a migration, one recorded step
// at a time, by calling the [Source]. Both control their copy of the VM through holds; see [vm.Hold].
//
// At most one copy runs, because of two rules:
//
//   - The destination runs the guest only after the source has recorded that its copy is stopped.
//   - The source then runs the guest again only when the destination asks. Before it asks, the
//     destination records the rollback and kills its own copy.
//
// No timeout overrides these rules. Only an operator can, when a host is lost.
package migration

import (
	"context"
	"errors"
	"fmt"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/vm"
)

var (
	// ErrNotFound means that the host has no record of the migration.
	ErrNotFound = errors.New("migration not found")
	// ErrForbidden means that the migration belongs to another destination.
	ErrForbidden = errors.New("migration belongs to another host")
	// ErrPending means that a request was recorded but has not taken effect yet. Repeat it.
	ErrPending = errors.New("migration step is in progress")
)

// DefaultLiveTimeout limits the live transfer of a VM without volumes.
const DefaultLiveTimeout = 15 * time.Minute

const (
	// lease is how long a source keeps a running VM locked without a request from the destination.
	lease = 15 * time.Minute
	// retention is how long the record of a migration that has ended is kept.
	retention = 7 * 24 * time.Hour
	// pollInterval is how often a wait for the network or the image library is checked.
	pollInterval = 10 * time.Millisecond

	maxGrantBytes     = 4096
	maxTimeoutSeconds = 86_400
)

func validateLimits(throughputMiBps, timeoutSeconds int) field.ErrorList {
	return append(vm.ValidateRange(field.NewPath("throughput_mibps"), int64(throughputMiBps), 0, metalv1.MaxMigrationMiBps),
		vm.ValidateRange(field.NewPath("timeout_seconds"), int64(timeoutSeconds), 0, maxTimeoutSeconds)...)
}

func rejectf(sentinel error, format string, args ...any) error {
	return &vm.RejectedError{Err: sentinel, Message: fmt.Sprintf(format, args...)}
}

func conflictf(format string, args ...any) error { return rejectf(vm.ErrConflict, format, args...) }

// get reads a record. It returns ErrNotFound if there is none.
func get[S, T any](v store.Reader, t store.Type[S, T], id string) (*store.Resource[S, T], error) {
	r, err := t.Get(v, id)
	if errors.Is(err, store.ErrNotFound) {
		return nil, ErrNotFound
	}
	return r, err
}

// load is like get, in a transaction of its own.
func load[S, T any](ctx context.Context, s store.Store, t store.Type[S, T], id string) (r *store.Resource[S, T], err error) {
	err = s.View(ctx, func(v store.Reader) error {
		r, err = get(v, t, id)
		return err
	})
	return r, err
}

// expire deletes a record that ended more than the retention period ago. Otherwise it returns the
// time that is left.
func expire(ctx context.Context, s store.Store, kind store.Kind, m store.Metadata, now time.Time) (time.Duration, error) {
	if left := m.UpdatedAt.Add(retention).Sub(now); left > 0 {
		return left, nil
	}
	return 0, s.Update(ctx, func(tx store.Tx) error {
		_, err := tx.Delete(kind.Name, m.Name, m.Revision)
		return err
	})
}

// poll calls f until it returns anything but ErrPending, or the timeout passes.
func poll(ctx context.Context, timeout time.Duration, f func() error) error {
	for deadline := time.Now().Add(timeout); ; {
		if err := f(); !errors.Is(err, ErrPending) || !time.Now().Before(deadline) {
			return err
		}
		select {
		case <-time.After(pollInterval):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// awaitVM is like poll for an f that depends only on a VM's record. It calls f as soon as that changes, because the
// guest may be paused.
func awaitVM(ctx context.Context, s store.Store, timeout time.Duration, id string, f func() error) error {
	result := f()
	if !errors.Is(result, ErrPending) || timeout <= 0 {
		return result
	}
	// The watch starts with a snapshot, which covers a change since the call of f.
	changes, err := s.Watch(ctx, 0, store.Query{Kind: vm.Records.Kind.Name, Name: id})
	if err != nil {
		return fmt.Errorf("watch VM %s: %w", id, err)
	}
	defer changes.Close()
	waiting, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for errors.Is(result, ErrPending) {
		_, err := changes.Next(waiting)
		timedOut := waiting.Err() != nil && ctx.Err() == nil
		if timedOut {
			return f()
		}
		if err != nil {
			return fmt.Errorf("watch VM %s: %w", id, err)
		}
		result = f()
	}
	return result
}

// awaitHold waits until the VM controller has applied the VM's hold, and returns the VM's record. After
// timeout it returns ErrPending, with waitingFor in the message.
func awaitHold(ctx context.Context, s store.Store, timeout time.Duration, id, waitingFor string) (r *vm.Record, err error) {
	err = awaitVM(ctx, s, timeout, id, func() error {
		r, err = vm.Load(ctx, s, id)
		if err != nil || r.Status.Checkpoint.HoldApplied {
			return err
		}
		return pending(waitingFor, r)
	})
	return r, err
}

// awaitRemoval is like awaitHold, but waits for the teardown of a VM that the migration has locked.
func awaitRemoval(ctx context.Context, s store.Store, timeout time.Duration, id, migration string) error {
	return awaitVM(ctx, s, timeout, id, func() error {
		r, err := vm.Load(ctx, s, id)
		if errors.Is(err, vm.ErrNotFound) {
			return nil
		}
		if err != nil {
			return err
		}
		if !lockedBy(r, migration) {
			return nil // another VM has the ID now
		}
		return pending("be removed", r)
	})
}

func lockedBy(r *vm.Record, migration string) bool {
	return r.Spec.Lock != nil && r.Spec.Lock.ID == migration
}

// pending returns an ErrPending that describes what a VM is expected to do, and what prevents it.
func pending(waitingFor string, r *vm.Record) error {
	if fault := r.Status.Error; fault != nil {
		waitingFor += ": " + fault.Message
	}
	return rejectf(ErrPending, "waiting for the virtual machine to %s", waitingFor)
}

// deleteVM starts the teardown of a locked VM.
func deleteVM(tx store.Tx, id string) error {
	_, err := tx.Delete(vm.Records.Kind.Name, id, 0)
	return err
}
