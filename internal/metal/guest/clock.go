package guest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/kernel/reconcile"
)

// ClockControllerName identifies [Guests.ClockController] to the reconcile manager.
const ClockControllerName = "guest-clock"

const (
	// maxClockLag is the lag that is left to the guest's own time service.
	maxClockLag = time.Second
	// The attempts outlast maxFrozen, because the agent of a frozen guest refuses them.
	clockAttempts      = 7
	clockRetryInterval = 10 * time.Second
)

// ClockController returns a controller that, when woken with a VM's ID, advances the guest's clock to
// the host's. It is separate from the VM controller so that a guest without an agent delays nothing.
func (g *Guests) ClockController() reconcile.Controller {
	return reconcile.Controller{Name: ClockControllerName, Reconciler: reconcile.Func(g.checkClock), Workers: 8, Timeout: 3 * time.Second}
}

func (g *Guests) checkClock(ctx context.Context, id string) (reconcile.Result, error) {
	g.mu.Lock()
	m := g.vms[id]
	if m == nil || m.data == nil {
		g.mu.Unlock()
		return reconcile.Result{}, nil
	}
	data := *m.data
	g.mu.Unlock()

	err := g.withAgent(ctx, data, func(_ *machine, a *agent) error { return a.advanceClock() })
	failed := err != nil && !notRunning(err)

	g.mu.Lock()
	defer g.mu.Unlock()
	if failed {
		m.clockFailures++
		if m.clockFailures < clockAttempts {
			return reconcile.Result{After: clockRetryInterval}, nil
		}
		g.cfg.Logger.InfoContext(ctx, "cannot check the guest's clock without a working guest agent", "vm", id, "error", err)
	}
	m.clockFailures = 0
	return reconcile.Result{}, nil
}

// advanceClock sets the guest's clock if it is behind. A pause cannot have put it ahead.
func (a *agent) advanceClock() error {
	askedAt := time.Now()
	var nanoseconds int64
	if err := a.call("guest-get-time", arguments{}, &nanoseconds); err != nil {
		return err
	}
	if askedAt.Sub(time.Unix(0, nanoseconds)) <= maxClockLag {
		return nil
	}
	err := a.call("guest-set-time", arguments{"time": time.Now().UnixNano()}, new(struct{}))
	if !errors.As(err, new(*agentError)) {
		return err
	}
	// The agent refuses if the guest lacks /sbin/hwclock. Keep the error, so that the next attempt
	// checks whether this worked.
	script := fmt.Sprintf("date -s @%d", time.Now().Round(time.Second).Unix())
	return errors.Join(err, a.call("guest-exec", arguments{"path": "/bin/sh", "arg": []string{"-c", script}}, new(struct{})))
}
