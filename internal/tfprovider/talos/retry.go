package talos

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v7"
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

var errMaintenance = errors.New("the machine is in maintenance mode: it has no configuration yet")

// errUnconfigured means that applying the machine's configuration failed, so waiting is pointless.
var errUnconfigured = errors.New("the machine was not configured")

func isWrongMachine(err error) bool { return errors.As(err, new(*machineapi.WrongMachineError)) }

// failedMachines records the machines whose configuration could not be applied. Bootstrap uses it
// to fail fast without depending on the configuration of every machine.
type failedMachines struct{ machines sync.Map }

func (f *failedMachines) key(m *machine) [2]string {
	return [2]string{m.target.Endpoint(), string(m.creds.CA)}
}

func (f *failedMachines) set(m *machine, failed bool) {
	if failed {
		f.machines.Store(f.key(m), true)
		return
	}
	f.machines.Delete(f.key(m))
}

func (f *failedMachines) has(m *machine) bool {
	_, ok := f.machines.Load(f.key(m))
	return ok
}

type timeoutError struct {
	after    time.Duration
	attempts int
	last     error
}

func (e *timeoutError) Error() string {
	return "timed out after " + e.after.String() + ": " + e.last.Error()
}
func (e *timeoutError) Unwrap() error { return e.last }

type interruptedError struct{ last error }

func (e *interruptedError) Error() string { return "interrupted" }
func (e *interruptedError) Unwrap() error { return e.last }

// retry calls attempt until it succeeds or returns a [backoff.Permanent] error. It returns a
// *timeoutError after timeout, and an *interruptedError if ctx is done first.
func retry(ctx context.Context, timeout time.Duration, attempt func(context.Context) error) error {
	bounded, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var last error
	var attempts int
	delays := &backoff.ExponentialBackOff{InitialInterval: initialDelay, MaxInterval: maxDelay, Multiplier: 1.6, RandomizationFactor: 0.1}
	_, err := backoff.Retry(bounded, func() (struct{}, error) {
		attempts++
		err := attempt(bounded)
		// An attempt cut short by the deadline must not mask an earlier, more useful error.
		if bounded.Err() == nil || last == nil {
			last = err
		}
		return struct{}{}, err
	}, backoff.WithBackOff(delays), backoff.WithMaxElapsedTime(0))
	switch {
	case err == nil, errors.Is(err, backoff.ErrPermanent):
		return backoff.LastError(err)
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
func (c *errorClassifier) classify(err error) error {
	if err == nil {
		return nil
	}
	if status.Code(err) == codes.InvalidArgument {
		return backoff.Permanent(err)
	}
	if !permanentIfRepeated(err) {
		c.count = 0
		return err
	}
	if c.last != err.Error() {
		c.last = err.Error()
		c.count = 0
	}
	c.count++
	if c.count >= confirmations {
		return backoff.Permanent(err)
	}
	return err
}

// permanentIfRepeated reports whether err is usually permanent, but can also occur briefly while a
// machine changes modes.
func permanentIfRepeated(err error) bool {
	if errors.Is(err, machineapi.ErrForeign) || errors.Is(err, errUnconfigured) || isWrongMachine(err) {
		return true
	}
	s, isStatus := status.FromError(err)
	if !isStatus {
		return false
	}
	switch s.Code() {
	case codes.Unknown, codes.Internal, codes.PermissionDenied, codes.Unauthenticated, codes.Unimplemented:
		return true
	}
	return false
}
