package reconcile

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/store"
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

func wantHealth(t *testing.T, m *Manager, when, problem string) {
	t.Helper()
	synctest.Wait()
	if _, err := m.Health(); (err == nil) != (problem == "") || err != nil && !strings.Contains(err.Error(), problem) {
		t.Errorf("%s: got %v, want %q", when, err, problem)
	}
}

func TestHealthReportsPanicUntilSuccess(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := newFakeStore()
		s.set("bad", nil)
		m := startManager(t, s, Controller{Name: "c", Sources: things(), Reconciler: newRecorder(func(key string, n int) (Result, error) {
			switch {
			case key == "bad" && n == 1:
				panic("boom")
			case key == "bad" && n == 2:
				return Result{}, Expected(errors.New("unreachable"))
			}
			return Result{}, nil
		})})
		const problem = `controller c: reconcile "bad": panic: boom`
		s.set("good", nil)
		wantHealth(t, m, "another key succeeded", problem)
		advance(time.Second)
		wantHealth(t, m, "the retry failed", problem)
		advance(2 * time.Second)
		wantHealth(t, m, "the retry succeeded", "")
	})
}

func TestHealthReportsOnlyPersistentFaults(t *testing.T) {
	fault := errors.New("fault")
	for _, c := range []struct {
		err     error
		problem string
	}{
		{fault, `reconcile "a": fault`},
		{fmt.Errorf("in an update: %w", &panics.Error{Value: "boom"}), "panic: boom"},
		{fmt.Errorf("wrapped: %w", Expected(fault)), ""},
		{RetryAfter(time.Second, fault), ""},
		{store.ErrConflict, ""},
		{store.ErrFull, ""},
	} {
		bubble.Test(t, func(t *testing.T) {
			s := newFakeStore()
			s.set("a", nil)
			end := time.Now().Add(5 * time.Minute)
			m := startManager(t, s, Controller{Name: "c", Sources: things(), Reconciler: newRecorder(func(string, int) (Result, error) {
				if time.Now().After(end) {
					return Result{}, nil
				}
				return Result{}, c.err
			})})
			if advance(persistentAfter / 2); panics.From(c.err) == nil {
				wantHealth(t, m, "at first", "")
			}
			advance(2 * persistentAfter)
			wantHealth(t, m, c.err.Error(), c.problem)
			advance(10 * time.Minute)
			wantHealth(t, m, "after a success", "")
		})
	}
}

func TestHealthReportsPanicInKeyFunction(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s, runs := newFakeStore(), newRecorder(nil)
		bad := map[string]string{"bad": "true"}
		s.set("a", bad)
		m := startManager(t, s, Controller{Name: "c", Reconciler: runs, Sources: []Source{{
			Query: store.Query{Kind: "thing"},
			Keys: func(e store.Event) []string {
				if e.Object.Labels["bad"] != "" {
					panic("boom")
				}
				return []string{e.Object.Name}
			},
		}}})
		s.set("b", nil)
		expectRuns(t, runs, "b@0s")
		wantHealth(t, m, "in the snapshot", `map thing "a" to keys: panic: boom`)
		s.set("a", nil)
		wantHealth(t, m, "the object was fixed", "")
		s.set("b", bad)
		wantHealth(t, m, "in a change", `map thing "b"`)
		s.delete("b")
		wantHealth(t, m, "the object was deleted", "")
	})
}
