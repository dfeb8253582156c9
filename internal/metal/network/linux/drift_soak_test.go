//go:build integration && soak

//soak:part host-faults

package linux

import (
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestRunRepairsAllDrift(t *testing.T) {
	m := newTestHost(t)
	defer m.run()()
	m.testRepairs(func(_ metalv1.NetworkSpec, damage, want string) {
		wait.Until(t, "the repair of "+damage, func() (string, bool) {
			got, err := m.tryDumpState(1)
			if err != nil {
				return err.Error(), false
			}
			return diff(want, got), got == want
		})
		// The events of this repair must not be what triggers the next one.
		m.waitIdle()
	})
}

// waitIdle waits until Run has stopped reading the host's state, which shows that a repair does not
// keep triggering itself.
func (m *testHost) waitIdle() {
	s := &m.net.shared
	wait.Until(m.t, "the repairs come to rest", func() (time.Duration, bool) {
		s.mu.Lock()
		defer s.mu.Unlock()
		idle := time.Since(s.refreshedAt)
		return idle, !s.refreshedAt.IsZero() && idle > pollInterval+time.Second
	})
}
