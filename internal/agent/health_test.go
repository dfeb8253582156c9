package agent

import (
	"slices"
	"strings"
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

// deploy accepts the next generation of the stream "orders", whose version has the given behavior.
func deploy(t *testing.T, w *simulator, version, behavior string) {
	t.Helper()
	w.engine[version] = behavior
	mustAccept(t, w, command("orders", w.accepted["orders"].Generation+1, hubv1.StateRunning, version, ""))
	w.settle()
}

func wantHealthyVersion(t *testing.T, w *simulator, version string) {
	t.Helper()
	if got := w.state("orders").HealthyConfigVersion; got != version {
		t.Fatalf("healthy version = %q, want %q", got, version)
	}
}

func TestOutageIsReportedAndRecovers(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	deploy(t, w, "cfg-1", "ok")
	deploy(t, w, "cfg-2", "ok")
	w.advance(3 * time.Second)
	runs := w.tokens()
	w.engine["cfg-2"] = "unreachable"
	w.advance(9 * time.Second)
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", "")
	w.advance(time.Second)
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", hubv1.CodeDisconnected)
	w.report(false, true)
	w.engine["cfg-2"] = "unauthorized"
	if w.advance(5 * time.Minute); w.core.Dirty() {
		t.Fatalf("the report changed during the outage: %+v", w.state("orders"))
	}
	w.engine["cfg-2"] = "ok"
	w.settle()
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", "")
	if !slices.Equal(runs, w.tokens()) {
		t.Fatal("a proved version was replaced during an outage")
	}
}

func TestFirstVersionWaitsForItsBroker(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	deploy(t, w, "cfg-1", "unreachable")
	w.advance(time.Hour)
	want(t, w, "orders", hubv1.StateRunning, 1, "cfg-1", hubv1.CodeDisconnected)
	wantAttempt(t, w, "orders", hubv1.AttemptSucceeded, "")
	wantHealthyVersion(t, w, "")
	w.engine["cfg-1"] = "ok"
	w.advance(3 * time.Second)
	want(t, w, "orders", hubv1.StateRunning, 1, "cfg-1", "")
	wantHealthyVersion(t, w, "cfg-1")
}

func TestProbation(t *testing.T) {
	for behavior, probation := range map[string]time.Duration{"ok": 3 * time.Second, "idle": 30 * time.Second} {
		w := newSimulator(t, openTestStore(t))
		deploy(t, w, "cfg-1", behavior)
		w.advance(probation - time.Second)
		wantHealthyVersion(t, w, "")
		w.advance(time.Second)
		wantHealthyVersion(t, w, "cfg-1")
	}
}

func TestFallback(t *testing.T) {
	for behavior, cause := range map[string]string{"unreachable": "refused", "unauthorized": "401", "fails": "status 1"} {
		for _, restart := range []string{"never", "adopted", "rebooted"} {
			t.Run(behavior+"/"+restart, func(t *testing.T) {
				w := newSimulator(t, openTestStore(t))
				restartAgent := func() {
					if restart != "never" {
						w.boot()
						if restart == "adopted" {
							w.adopt()
						}
						w.clean()
					}
				}
				deploy(t, w, "cfg-1", "idle")
				deploy(t, w, "cfg-2", behavior)
				deploy(t, w, "cfg-3", behavior)
				restartAgent()
				w.advance(20 * time.Second)
				want(t, w, "orders", hubv1.StateRunning, 3, "cfg-1", hubv1.CodeFellBack)
				restartAgent()
				w.advance(time.Hour)
				want(t, w, "orders", hubv1.StateRunning, 3, "cfg-1", hubv1.CodeFellBack)
				wantHealthyVersion(t, w, "cfg-1")
				if message := w.state("orders").Error.Message; !strings.Contains(message, cause) {
					t.Fatalf("error %q does not contain %q", message, cause)
				}
				w.engine["cfg-3"] = "ok"
				mustAccept(t, w, command("orders", 4, hubv1.StateRunning, "cfg-3", "act"))
				w.settle()
				want(t, w, "orders", hubv1.StateRunning, 4, "cfg-3", "")
			})
		}
	}
}

func TestFallbackSurvivesRetriesByTheHub(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	deploy(t, w, "cfg-1", "ok")
	deploy(t, w, "cfg-2", "fails")
	for _, attempt := range []string{"second", "third"} {
		again := command("orders", 2, hubv1.StateRunning, "cfg-2", "")
		again.AttemptID = attempt
		mustAccept(t, w, again)
		w.settle()
	}
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-1", hubv1.CodeFellBack)
	wantAttempt(t, w, "orders", hubv1.AttemptFailed, hubv1.CodeFellBack)
}

func TestSlowNodeDoesNotAbandonAVersion(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	deploy(t, w, "cfg-1", "ok")
	deploy(t, w, "cfg-2", "overloaded")
	w.advance(5 * time.Minute)
	w.engine["cfg-2"] = "ok"
	w.advance(5 * time.Minute)
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", "")
}

func TestExitOfSupersededVersionDoesNotCount(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	deploy(t, w, "cfg-1", "ok")
	deploy(t, w, "cfg-2", "idle")
	mustAccept(t, w, command("orders", 3, hubv1.StateRunning, "cfg-3", ""))
	w.engine["cfg-2"] = "fails"
	for _, run := range w.runs {
		w.progress(run)
	}

	w.engine["cfg-3"] = "idle"
	for range fallbackAfterExits - 1 {
		w.advance(5 * time.Second)
		w.engine["cfg-3"] = "fails"
		for _, run := range w.runs {
			w.progress(run)
		}
		w.engine["cfg-3"] = "idle"
	}
	w.advance(time.Minute)
	want(t, w, "orders", hubv1.StateRunning, 3, "cfg-3", "")
}

func TestNoFallback(t *testing.T) {
	for name, before := range map[string]func(*simulator){
		"stopped": func(w *simulator) { mustAccept(t, w, command("orders", 2, hubv1.StateStopped, "cfg-1", "")) },
		"job":     func(w *simulator) { w.engine["cfg-1"] = "finishes" },
		"outage":  func(w *simulator) { w.engine["cfg-1"] = "unreachable" },
	} {
		t.Run(name, func(t *testing.T) {
			w := newSimulator(t, openTestStore(t))
			deploy(t, w, "cfg-1", "ok")
			w.advance(time.Minute)
			before(w)
			w.advance(time.Minute)
			deploy(t, w, "cfg-2", "unreachable")
			w.advance(time.Hour)
			want(t, w, "orders", hubv1.StateRunning, w.accepted["orders"].Generation, "cfg-2", hubv1.CodeDisconnected)
		})
	}
}

func TestRejectedFallbackReturnsToTarget(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	deploy(t, w, "cfg-1", "ok")
	deploy(t, w, "cfg-2", "unreachable")
	w.engine["cfg-1"] = "rejected"
	w.advance(time.Minute)
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", hubv1.CodeDisconnected)
}

func TestStuckDrainDoesNotProveAVersion(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	deploy(t, w, "cfg-1", "ok")
	deploy(t, w, "cfg-2", "idle")
	mustAccept(t, w, command("orders", 3, hubv1.StateStopped, "cfg-2", ""))
	w.reconcile()
	w.now = w.now.Add(30 * time.Second)
	w.settle()
	wantHealthyVersion(t, w, "cfg-1")
}

func TestJobRunsOnce(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	deploy(t, w, "cfg-1", "finishes")
	want(t, w, "orders", hubv1.StateCompleted, 1, "cfg-1", "")
	wantAttempt(t, w, "orders", hubv1.AttemptSucceeded, "")
	wantHealthyVersion(t, w, "cfg-1")
	w.boot()
	w.clean()
	deploy(t, w, "cfg-1", "ok") // a second run would be observed as running
	want(t, w, "orders", hubv1.StateCompleted, 2, "cfg-1", "")
	wantAttempt(t, w, "orders", hubv1.AttemptSucceeded, "")
	if m := w.report(true, true).Streams[0].Metrics; m == nil || m.OutputMessages != 3 {
		t.Fatalf("final metrics = %+v", m)
	}
	deploy(t, w, "cfg-2", "rejected")
	want(t, w, "orders", hubv1.StateCompleted, 3, "cfg-1", "invalid_config")
	mustAccept(t, w, command("orders", 4, hubv1.StateStopped, "cfg-1", ""))
	w.settle()
	deploy(t, w, "cfg-1", "finishes")
	starts := w.core.starts()

	mustAccept(t, w, command("orders", 6, hubv1.StateRunning, "cfg-1", "act"))
	w.settle()
	want(t, w, "orders", hubv1.StateCompleted, 6, "cfg-1", "")
	if got := w.state("orders").CompletedActions; starts != 1 || w.core.starts() != 2 || !slices.Equal(got, []string{"act"}) {
		t.Fatalf("%d starts before the restart and %d after; completed actions %v", starts, w.core.starts(), got)
	}
	mustAccept(t, w, command("orders", 7, hubv1.StateAbsent, "cfg-1", ""))
	w.settle()
	deploy(t, w, "cfg-1", "ok")
	want(t, w, "orders", hubv1.StateRunning, 8, "cfg-1", "")
}

func TestAdoptionKeepsRunAndProblem(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	deploy(t, w, "cfg-1", "unauthorized")
	runs := w.tokens()
	w.boot()
	w.adopt()
	w.clean()
	w.settle()
	want(t, w, "orders", hubv1.StateRunning, 1, "cfg-1", hubv1.CodeComponentFailing)
	if !slices.Equal(runs, w.tokens()) {
		t.Fatalf("runs changed from %v to %v", runs, w.tokens())
	}
}

func TestMissingVariableIsRetried(t *testing.T) {
	for name, fix := range map[string]func(*simulator){
		"node configuration": func(w *simulator) { mustAccept(t, w, command(hubv1.NodeConfig, 1, hubv1.StateRunning, "cfg-9", "")) },
		"agent restart":      func(w *simulator) { w.boot(); w.clean() },
	} {
		t.Run(name, func(t *testing.T) {
			w := newSimulator(t, openTestStore(t))
			deploy(t, w, "cfg-1", "no variable")
			w.engine["cfg-1"] = "ok"
			w.advance(time.Hour)
			want(t, w, "orders", hubv1.StateFailed, 1, "cfg-1", hubv1.CodeVariableMissing)
			fix(w)
			w.settle()
			want(t, w, "orders", hubv1.StateRunning, 1, "cfg-1", "")
		})
	}
}

func TestRemoveAll(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	deploy(t, w, "cfg-1", "ok")
	deploy(t, w, "cfg-2", "rejected")
	if err := w.core.RemoveAll(ctx); err != nil {
		t.Fatal(err)
	}
	w.boot()
	w.adopt()
	w.clean()
	w.settle()
	want(t, w, "orders", hubv1.StateAbsent, 2, "cfg-2", "")
	if deploy(t, w, "cfg-2", "rejected"); len(w.runs) > 0 {
		t.Fatalf("a removed version runs again: %+v", w.runs)
	}
}

func TestRestartedRunIsOnProbation(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	deploy(t, w, "cfg-1", "ok")
	w.advance(time.Minute)
	w.engine["cfg-1"] = "unauthorized"
	mustAccept(t, w, command("orders", 2, hubv1.StateRunning, "cfg-1", "act"))
	w.advance(9 * time.Second)
	if !w.state("orders").Probation {
		t.Fatal("a run whose writes fail has passed probation")
	}
	w.engine["cfg-1"] = "ok"
	w.advance(3 * time.Second)
	if w.state("orders").Probation {
		t.Fatal("a healthy run is still on probation")
	}
}
