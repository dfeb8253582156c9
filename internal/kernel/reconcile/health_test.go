package reconcile

import (
	"testing"
	"testing/synctest"
	"time"

	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestOnlyWorkersThatAreStuckAreATrouble(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		runs := newRecorder(func(string, int) (Result, error) {
			pass(2 * stuckAfter)
			return Result{}, nil
		})
		m := running(t, newFakeStore(), Controller{Name: "c", Sources: things(), Reconciler: runs, Workers: 1})
		healthy := func(when string, want bool) {
			t.Helper()
			synctest.Wait()
			if text, err := m.Health(); (err == nil) != want {
				t.Errorf("%s: %q, %v", when, text, err)
			}
		}
		pass(2 * stuckAfter)
		m.Wake("c", "a")
		m.Wake("c", "b")
		healthy("a key waits for the first run after a long rest", true)
		pass(stuckAfter + time.Minute)
		healthy("a key waits and nothing ends", false)
		pass(stuckAfter)
		healthy("the next run has begun", true)
		pass(2 * stuckAfter)
	})
}
