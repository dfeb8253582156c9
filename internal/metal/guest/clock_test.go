package guest_test

import (
	"testing"
	"time"
)

func TestClockIsOnlyAdvanced(t *testing.T) {
	for _, c := range []struct {
		lag            time.Duration
		failWith       string
		attempts, sets int
	}{
		{lag: 41 * time.Second, attempts: 1, sets: 1},
		{lag: 0, attempts: 1},
		{lag: -time.Hour, attempts: 1},
		{lag: time.Hour, failWith: "the agent is in frozen state", attempts: 7},
	} {
		guests, base := newGuests(t)
		guests.Update(fullData())
		agent := startAgent(t, base)
		agent.lag, agent.failWith = c.lag, c.failWith
		agent.run()
		for attempt := 1; attempt <= c.attempts; attempt++ {
			result, err := guests.ClockController().Reconciler.Reconcile(timeoutContext(t), fullData().ID)
			if err != nil || (result.After > 0) != (attempt < c.attempts) {
				t.Fatalf("%+v: attempt %d = %+v, %v", c, attempt, result, err)
			}
		}
		if sets := agent.count("guest-set-time"); sets != c.sets {
			t.Errorf("%+v: the clock was set %d times", c, sets)
		}
	}
}
