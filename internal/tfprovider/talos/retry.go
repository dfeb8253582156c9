package talos

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v5"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

const (
	initialDelay = 25 * time.Millisecond
	maxDelay     = time.Second
	// confirmations is the number of consecutive identical errors that count as permanent.
	confirmations = 3
)

var errForeign = errors.New("the machine belongs to another cluster")

var errMaintenance = errors.New("the machine is in maintenance mode: it has no configuration yet")

// errUnconfigured means that applying the machine's configuration failed, so waiting is pointless.
var errUnconfigured = errors.New("the machine was not configured")

func isWrongMachine(err error) bool { return errors.As(err, new(*machineapi.WrongMachineError)) }

// failedMachines records the machines whose configuration could not be applied. Bootstrap uses it
// to fail fast without depending on the configuration of every machine.
type failedMachines struct{ machines sync.Map }

func (u *failedMachines) key(m *machine) [2]string { return [2]string{m.address, string(m.creds.ca)} }

func (u *failedMachines) set(m *machine, failed bool) {
	if failed {
		u.machines.Store(u.key(m), true)
		return
	}
	u.machines.Delete(u.key(m))
}

func (u *failedMachines) has(m *machine) bool {
	_, ok := u.machines.Load(u.key(m))
	return ok
}

type timeoutError struct {
	after    time.Duration
	attempts int
	last     error
}

func (g *timeoutError) Error() string {
	return "timed out after " + g.after.String() + ": " + g.last.Error()
}
func (g *timeoutError) Unwrap() error { return g.last }

type interruptedError struct{ last error }

func (i *interruptedError) Error() string { return "interrupted" }
func (i *interruptedError) Unwrap() error { return i.last }

// retry calls attempt until it succeeds or returns a [backoff.Permanent] error. It returns a
// *timeoutError after timeout, and an *interruptedError if ctx is done first.
func retry(ctx context.Context, timeout time.Duration, attempt func(context.Context) error) error {
	bounded, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var last error
	attempts, permanent := 0, false
	delays := &backoff.ExponentialBackOff{InitialInterval: initialDelay, MaxInterval: maxDelay, Multiplier: 1.6, RandomizationFactor: 0.1}
	_, err := backoff.Retry(bounded, func() (struct{}, error) {
		attempts++
		err := attempt(bounded)
		permanent = errors.As(err, new(*backoff.PermanentError))
		// An attempt cut short by the deadline must not mask an earlier, more useful error.
		if bounded.Err() == nil || last == nil {
			last = err
		}
		return struct{}{}, err
	}, backoff.WithBackOff(delays), backoff.WithMaxElapsedTime(0))
	switch {
	case err == nil, permanent:
		return err
	case ctx.Err() != nil:
		return &interruptedError{last: last}
	}
	return &timeoutError{after: timeout, attempts: attempts, last: last}
}

// errorClassifier counts consecutive identical errors.
type errorClassifier struct {
	last  string
	count int
}

// classify marks err as permanent if retrying cannot help, or if the machine keeps returning it.
func (r *errorClassifier) classify(err error) error {
	if err == nil {
		return nil
	}
	code := status.Code(err)
	switch {
	case errors.Is(err, errForeign), errors.Is(err, errUnconfigured), isWrongMachine(err):
	case code == codes.InvalidArgument:
		return backoff.Permanent(err)
	case code == codes.Unknown, code == codes.Internal, code == codes.PermissionDenied, code == codes.Unauthenticated, code == codes.Unimplemented:
		if _, isStatus := status.FromError(err); !isStatus {
			r.count = 0
			return err
		}
	default:
		r.count = 0
		return err
	}
	if r.last != err.Error() {
		r.last, r.count = err.Error(), 0
	}
	if r.count++; r.count >= confirmations {
		return backoff.Permanent(err)
	}
	return err
}
