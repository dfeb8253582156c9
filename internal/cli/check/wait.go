package check

import (
	"context"
	"errors"
	"fmt"
	"time"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

const (
	pollInterval = time.Second
	// reminderInterval is how often a long wait reports its state.
	reminderInterval = 30 * time.Second
)

// step is a part of a run, such as one check of one host.
type step struct {
	*run
	// title starts each line of progress.
	title string
}

// pendingError is a state that may pass.
type pendingError struct{ error }

// await repeats try while it returns a [pendingError] or a transient error, up to the run's timeout.
// what completes the phrase "waiting for".
func (s *step) await(ctx context.Context, what string, try func(context.Context) error) error {
	ctx, cancel := cmdutil.WithTimeout(ctx, s.Timeout)
	defer cancel()
	s.notef("%s: waiting for %s", s.title, what)
	remindedAt := time.Now()
	last := errors.New("no response")
	for {
		err := try(ctx)
		_, pending := errors.AsType[pendingError](err)
		switch {
		case err == nil:
			return nil
		case ctx.Err() != nil: // the previous error says more
		case pending || client.IsTransient(err):
			last = err
		default:
			return fmt.Errorf("wait for %s: %w", what, err)
		}
		if err := cmdutil.Sleep(ctx, pollInterval); err != nil {
			return fmt.Errorf("wait for %s: %w: %w", what, err, last)
		}
		if time.Since(remindedAt) >= reminderInterval {
			s.notef("%s: still waiting for %s: %v", s.title, what, last)
			remindedAt = time.Now()
		}
	}
}
