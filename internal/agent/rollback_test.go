package agent

import (
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

// rollBackToFirst accepts generation 3, which returns from cfg-2 to cfg-1.
func rollBackToFirst(t *testing.T, w *simulator, completed bool) {
	t.Helper()
	cmd := command("orders", 3, hubv1.StateRunning, "cfg-1", "")
	cmd.RolledBackFrom, cmd.Completed = "cfg-2", completed
	mustAccept(t, w, cmd)
}

func TestRolledBackVersionIsNoFallback(t *testing.T) {
	for _, age := range []time.Duration{0, time.Minute} {
		w := newSimulator(t, openTestStore(t))
		deploy(t, w, "cfg-1", "ok")
		deploy(t, w, "cfg-2", "idle")
		w.advance(age)
		w.engine["cfg-1"] = "unreachable"
		rollBackToFirst(t, w, false)
		w.settle()
		w.advance(time.Minute)
		want(t, w, "orders", hubv1.StateRunning, 3, "cfg-1", hubv1.CodeDisconnected)
	}
}

func TestRollbackToCompletedJob(t *testing.T) {
	for name, c := range map[string]struct{ job, successor string }{
		"the successor runs":     {"ok", "ok"},
		"the successor finishes": {"ok", "finishes"},
		"the job cannot start":   {"rejected", "ok"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newSimulator(t, openTestStore(t))
			deploy(t, w, "cfg-1", "finishes")
			deploy(t, w, "cfg-2", "ok")
			w.engine["cfg-1"], w.engine["cfg-2"] = c.job, c.successor
			rollBackToFirst(t, w, true)
			w.progress(w.runs[w.tokens()[0]])
			w.settle()
			want(t, w, "orders", hubv1.StateCompleted, 3, "cfg-1", "")
			wantHealthyVersion(t, w, "cfg-1")
			if len(w.runs) != 0 || w.core.starts() != 2 {
				t.Fatalf("%d runs after %d starts, want 0 after 2", len(w.runs), w.core.starts())
			}
			deploy(t, w, "cfg-3", "unreachable")
			w.advance(time.Minute)
			want(t, w, "orders", hubv1.StateRunning, 4, "cfg-3", hubv1.CodeDisconnected)
		})
	}
}
