package reconcile

import (
	"testing"
	"testing/synctest"
	"time"

	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestHealthDetectsStuckWorkers(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		runs := newRecorder(func(string, int) (Result, error) {
			advance(2 * stuckAfter)
			return Result{}, nil
		})
		m := startManager(t, newFakeStore(), Controller{Name: "c", Sources: things(), Reconciler: runs, Workers: 1})
		healthy := func(when string, want bool) {
			t.Helper()
			synctest.Wait()
			if text, err := m.Health(); (err == nil) != want {
				t.Errorf("%s: %q, %v", when, text, err)
			}
		}
		advance(2 * stuckAfter)
		m.Wake("c", "a")
		m.Wake("c", "b")
		healthy("a key is queued after a long idle period", true)
		advance(stuckAfter + time.Minute)
		healthy("a key is queued behind a stuck worker", false)
		advance(stuckAfter)
		healthy("the next run has begun", true)
		advance(2 * stuckAfter)
	})
}
