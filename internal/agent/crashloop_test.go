package agent

import (
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
)

// crashAfter ends the run of the stream "orders" after d, and waits until the next one is ready.
func (w *simulator) crashAfter(d time.Duration, code string) {
	w.advance(d)
	token := w.tokens()[0]
	delete(w.runs, token)
	w.core.Ended(ctx, "orders", token, failure(hubv1.ClassTransient, code, "killed"))
	for len(w.runs) == 0 {
		w.advance(time.Second)
	}
}

func TestCrashLoopFallsBack(t *testing.T) {
	for _, lifetime := range []time.Duration{20 * time.Second, 4 * time.Minute} {
		w := newSimulator(t, openTestStore(t))
		deploy(t, w, "cfg-1", "ok")
		deploy(t, w, "cfg-2", "ok")
		w.crashAfter(lifetime, hubv1.CodeOutOfMemory)
		wantHealthyVersion(t, w, "cfg-2")
		w.crashAfter(lifetime, hubv1.CodeOutOfMemory)
		w.boot()
		w.clean()
		w.advance(lifetime)
		want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", hubv1.CodeCrashLoop)
		w.crashAfter(0, hubv1.CodeOutOfMemory)
		w.advance(time.Hour)
		want(t, w, "orders", hubv1.StateRunning, 2, "cfg-1", hubv1.CodeFellBack)
		wantHealthyVersion(t, w, "cfg-1")
	}
}

func TestCrashLoopWithoutFallback(t *testing.T) {
	for name, before := range map[string]func(*simulator){
		"established": func(w *simulator) { w.advance(establishedAfter) },
		"rolled back to": func(w *simulator) {
			deploy(t, w, "cfg-3", "ok")
			deploy(t, w, "cfg-2", "ok")
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newSimulator(t, openTestStore(t))
			deploy(t, w, "cfg-1", "ok")
			deploy(t, w, "cfg-2", "ok")
			before(w)
			for range 5 {
				w.crashAfter(5*time.Second, "crashed")
			}
			generation := w.accepted["orders"].Generation
			w.advance(50 * time.Second)
			want(t, w, "orders", hubv1.StateRunning, generation, "cfg-2", hubv1.CodeCrashLoop)
			w.advance(10 * time.Second)
			want(t, w, "orders", hubv1.StateRunning, generation, "cfg-2", "")
		})
	}
}

func TestCleanExitsAreNoCrashLoop(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	deploy(t, w, "cfg-1", "ok")
	deploy(t, w, "cfg-2", "ok")
	for range 5 {
		w.crashAfter(5*time.Second, hubv1.CodeExited)
	}
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", "")
}

func TestFailingMessages(t *testing.T) {
	update := func(flow hubv1.Flow) *simulator {
		w := newSimulator(t, openTestStore(t))
		for i, version := range []string{"cfg-1", "cfg-2"} {
			deploy(t, w, version, "ok")
			token := w.tokens()[0]
			w.core.Health(ctx, "orders", token, engine.Health{Problem: failure(hubv1.ClassTransient, hubv1.CodeMessagesFailing, "bad JSON")})
			w.core.SetFlow("orders", token, []*hubv1.Flow{{Delivered: 90, Failed: 10}, &flow}[i])
			w.advance(time.Minute)
		}
		return w
	}
	want(t, update(hubv1.Flow{Failed: 100}), "orders", hubv1.StateRunning, 2, "cfg-1", hubv1.CodeFellBack)

	w := update(hubv1.Flow{Delivered: 90, Failed: 10})
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", hubv1.CodeMessagesFailing)
	w.engine["cfg-2"] = "unreachable"
	w.advance(time.Minute)
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", hubv1.CodeDisconnected)
}

func TestSlowLeakIsCrashLoop(t *testing.T) {
	for cause, code := range map[string]string{hubv1.CodeOutOfMemory: hubv1.CodeCrashLoop, "crashed": ""} {
		w := newSimulator(t, openTestStore(t))
		deploy(t, w, "cfg-1", "ok")
		deploy(t, w, "cfg-2", "ok")
		for range 3 {
			w.crashAfter(time.Hour, cause)
		}
		w.advance(90 * time.Minute)
		want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", code)
		w.advance(time.Hour)
		want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", "")
	}
}
