package agent

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/storetest"
	"freehold.dev/freehold/internal/testkit"
)

// fataler is implemented by testing.T and rapid.T.
type fataler interface {
	Helper()
	Fatalf(format string, args ...any)
}

// simRun is a run with live processes, whether or not the core knows about it.
type simRun struct {
	stream, token, version string
	action                 string
	boot                   int64
	ready, stopping        bool
	// health is the config's behavior when the run last reported its health.
	health string
}

// simulator drives a Core synchronously with a simulated engine and hub, and checks invariants.
type simulator struct {
	t     fataler
	store *storetest.FaultyStore
	core  *Core
	now   time.Time
	ids   int
	runs  map[string]*simRun
	// engine maps config versions to behaviors: "ok", "rejected" (by Check and Start), "rejected
	// late" (the run exits), "no secret" (a transient Check and Start error), "fails", "finishes",
	// "no variable", "slow", "idle" (never delivers), "unreachable" (never connects) or "unauthorized" (connects,
	// but its writes fail).
	engine  map[string]string
	offline bool

	pending []Effect
	// accepted holds the latest accepted command per stream.
	accepted map[string]agentv1.Command
	// restarts counts executions per action. proven holds the actions whose run became ready.
	restarts map[string]int
	proven   map[string]bool
	// known holds the stored state of each action.
	known map[string]ActionState
	// reported holds the latest reported generation per stream.
	reported map[string]int64
}

func openTestStore(t *testing.T) store.Store {
	t.Helper()
	s := testkit.Store(t, Kinds()...)
	return s
}

// wipe empties a store, which is much faster than opening a new one.
func wipe(t fataler, s store.Store) {
	t.Helper()
	err := s.Update(ctx, func(tx store.Tx) error {
		all, err := tx.List(store.Query{Kind: records.Kind.Name})
		if err != nil {
			return err
		}
		for _, o := range all.Objects {
			if _, err := tx.Delete(o.Kind, o.Name, 0); err != nil {
				return err
			}
		}
		blobs, err := tx.Blobs("")
		for _, b := range blobs {
			err = errors.Join(err, tx.DeleteBlob(b.Name))
		}
		return err
	})
	if err != nil {
		t.Fatalf("wipe the store: %v", err)
	}
}

func newSimulator(t fataler, s store.Store) *simulator {
	w := &simulator{
		t: t, store: &storetest.FaultyStore{Store: s}, now: time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC),
		runs: map[string]*simRun{}, engine: map[string]string{}, accepted: map[string]agentv1.Command{},
		restarts: map[string]int{}, proven: map[string]bool{}, known: map[string]ActionState{}, reported: map[string]int64{},
	}
	w.store.Written = w.checkStored
	w.boot()
	return w
}

var ctx = context.Background()

// boot simulates a restart after a crash. Runs of the previous boot survive.
func (w *simulator) boot() {
	w.t.Helper()
	w.store.Dead, w.store.Writes, w.pending = false, 0, nil
	full := w.store.Full
	w.store.Full = false // the real agent waits for free space
	core, err := OpenCore(ctx, CoreConfig{
		Store: w.store, Now: func() time.Time { return w.now }, Rand: func() float64 { return 0 },
		SinceBoot: func() time.Duration { return time.Duration(w.now.UnixNano()) },
		NewID:     func() string { w.ids++; return "id" + strconv.Itoa(w.ids) },
	})
	w.store.Full = full
	if err != nil {
		w.t.Fatalf("open the core: %v", err)
	}
	w.core = core
}

// adopt adopts the runs that survived the previous boot.
func (w *simulator) adopt() {
	for _, e := range w.core.Adoptable() {
		if r := w.runs[e.Token]; r != nil {
			if e.Content != content(r.version) {
				w.t.Fatalf("run %s of %s is adopted with %q", r.token, r.version, e.Content)
			}
			r.boot, r.ready, r.health = w.core.Boot().Seq, false, ""
			w.core.Adopted(ctx, e.Stream, e.Token)
		}
	}
}

func (w *simulator) clean() {
	for _, token := range w.core.Leftovers() {
		delete(w.runs, token)
	}
	if err := w.core.Cleaned(ctx); err == nil && !w.store.Dead {
		for _, r := range w.runs {
			if r.boot < w.core.Boot().Seq {
				w.t.Fatalf("run %s of %s is an untracked leftover", r.token, r.stream)
			}
		}
	}
}

// checkStored checks the invariants of the stored records.
func (w *simulator) checkStored(r store.Reader) {
	all, _, err := records.List(r, store.Query{})
	if err != nil {
		w.t.Fatalf("list: %v", err)
	}
	for _, rec := range all {
		for _, a := range rec.Spec.Actions {
			key := rec.Name + " " + a.ID
			before, known := w.known[key]
			switch {
			case !known && a.State != ActionStarted:
				w.t.Fatalf("action %s is %s and was never recorded as begun", key, a.State)
			case known && before != ActionStarted && before != a.State:
				w.t.Fatalf("action %s went from %s to %s", key, before, a.State)
			}
			w.known[key] = a.State
		}
		if newest := w.accepted[rec.Name]; rec.Spec.Target.Generation < newest.Generation {
			w.t.Fatalf("%s went back from generation %d to %d", rec.Name, newest.Generation, rec.Spec.Target.Generation)
		}
	}
}

func content(version string) string { return "content of " + version }

func command(stream string, generation int64, state hubv1.State, version, action string) agentv1.Command {
	c := agentv1.Command{
		AttemptID: fmt.Sprintf("%s-%d-a", stream, generation), IntentID: fmt.Sprintf("intent-%d", generation), StreamID: stream,
		Generation: generation, State: state, ConfigVersion: version, ActionID: action, ExpiresInMS: 30_000,
	}
	if version != "" {
		c.Digest = hubv1.Digest(content(version))
	}
	return c
}

func (w *simulator) accept(commands ...agentv1.Command) error {
	w.t.Helper()
	err := w.core.Accept(ctx, commands, w.now)
	if err == nil {
		for _, c := range commands {
			if c.Generation > w.accepted[c.StreamID].Generation {
				w.accepted[c.StreamID] = c
			}
		}
	}
	return err
}

// reconcile collects and validates the core's effects.
func (w *simulator) reconcile() {
	w.t.Helper()
	effects, _ := w.core.Effects(ctx)
	if w.store.Dead {
		return // crashed before executing the effects
	}
	for _, e := range effects {
		w.checkEffect(e)
		if e.Kind == EffectStart {
			w.runs[e.Token] = &simRun{stream: e.Stream, token: e.Token, version: e.ConfigVersion, action: w.begun(e), boot: w.core.Boot().Seq}
		}
	}
	w.pending = append(w.pending, effects...)
}

func (w *simulator) stored(stream string) Record {
	w.t.Helper()
	var rec Record
	err := w.store.View(ctx, func(r store.Reader) error {
		found, err := records.Get(r, stream)
		if err == nil {
			rec = found.Spec
		}
		return err
	})
	if err != nil {
		w.t.Fatalf("read %s: %v", stream, err)
	}
	return rec
}

// begun returns the recorded restart that a start effect carries out, if any.
func (w *simulator) begun(e Effect) string {
	rec := w.stored(e.Stream)
	if a := rec.action(rec.Target.ActionID); a != nil && a.State == ActionStarted && rec.Target.Generation == e.Generation {
		return a.ID
	}
	return ""
}

func (w *simulator) checkEffect(e Effect) {
	w.t.Helper()
	switch e.Kind {
	case EffectStart:
		for _, r := range w.runs {
			if r.stream == e.Stream {
				w.t.Fatalf("%s is started twice: %s beside %s", e.Stream, e.Token, r.token)
			}
		}
		rec := w.stored(e.Stream)
		if !slices.Contains(rec.Runs, e.Token) {
			w.t.Fatalf("run %s of %s is started and not recorded", e.Token, e.Stream)
		}
		if e.Content != content(e.ConfigVersion) {
			w.t.Fatalf("%s is started with %q", e.Stream, e.Content)
		}
	case EffectStop:
		rec := w.stored(e.Stream)
		if !e.Final && rec.Failure == nil && rec.Target.ConfigVersion == w.runs[e.Token].version && e.Grace == 0 {
			// Only a restart replaces a run with the same config.
			a := rec.action(rec.Target.ActionID)
			if a == nil || a.State != ActionStarted {
				w.t.Fatalf("%s is restarted for %q, which is not recorded", e.Stream, rec.Target.ActionID)
			}
			key := e.Stream + " " + a.ID
			if w.restarts[key]++; w.restarts[key] > 1 {
				w.t.Fatalf("action %s was run twice", key)
			}
		}
	}
}

// act executes pending effect i.
func (w *simulator) act(i int) {
	e := w.pending[i]
	w.pending = slices.Delete(w.pending, i, i+1)
	behavior := w.engine[e.ConfigVersion]
	rejected := failure(hubv1.ClassConfigRejected, "invalid_config", "no")
	noSecret := failure(hubv1.ClassTransient, "secret_missing", "not here yet")
	noVariable := failure(hubv1.ClassPermanent, hubv1.CodeVariableMissing, "SITE is not defined")
	switch e.Kind {
	case EffectFetch:
		if w.offline {
			w.core.Fetched(ctx, e.ConfigVersion, e.Digest, nil, failure(hubv1.ClassTransient, "config_unavailable", "offline"))
			return
		}
		w.core.Fetched(ctx, e.ConfigVersion, e.Digest, &agentv1.ConfigContent{Engine: hubv1.EngineBenthos, Content: content(e.ConfigVersion)}, nil)
	case EffectCheck:
		switch behavior {
		case "no variable":
			w.core.Checked(ctx, e.Stream, e.Token, noVariable)
			return
		case "rejected":
			w.core.Checked(ctx, e.Stream, e.Token, rejected)
			return
		case "no secret":
			w.core.Checked(ctx, e.Stream, e.Token, noSecret)
			return
		}
		w.core.Checked(ctx, e.Stream, e.Token, nil)
	case EffectStart:
		switch behavior {
		case "no variable":
			delete(w.runs, e.Token)
			w.core.Started(ctx, e.Stream, e.Token, noVariable)
			return
		case "rejected":
			delete(w.runs, e.Token)
			w.core.Started(ctx, e.Stream, e.Token, rejected)
			return
		case "no secret":
			delete(w.runs, e.Token)
			w.core.Started(ctx, e.Stream, e.Token, noSecret)
			return
		case "overloaded":
			delete(w.runs, e.Token)
			w.core.Started(ctx, e.Stream, e.Token, failure(hubv1.ClassTimeout, hubv1.CodeStartFailed, "no reply from the supervisor"))
			return
		}
		w.core.Started(ctx, e.Stream, e.Token, nil)
	case EffectStop:
		if r := w.runs[e.Token]; r != nil { // it may already have exited
			r.stopping = true
		}
	}
}

// progress advances a run by one step.
func (w *simulator) progress(r *simRun) {
	end := func(cause *hubv1.Failure) {
		delete(w.runs, r.token)
		w.core.Ended(ctx, r.stream, r.token, cause)
	}
	if slices.ContainsFunc(w.pending, func(e Effect) bool { return e.Token == r.token && e.Kind == EffectStart }) {
		return
	}
	behavior := w.engine[r.version]
	switch {
	case r.stopping:
		end(nil)
	case behavior == "fails":
		end(failure(hubv1.ClassTransient, "exit_status", "it ended with status 1"))
	case behavior == "rejected late":
		end(failure(hubv1.ClassConfigRejected, "invalid_config", "no"))
	case behavior == "finishes":
		delete(w.runs, r.token)
		w.proven[r.action] = true
		w.core.Completed(ctx, r.stream, r.token, hubv1.Metrics{OutputMessages: 3})
	case r.health != "is "+behavior:
		r.health = "is " + behavior
		w.core.Health(ctx, r.stream, r.token, healthOf(behavior))
	case behavior == "slow", behavior == "unreachable":
	case !r.ready:
		r.ready, w.proven[r.action] = true, true
		w.core.Ready(ctx, r.stream, r.token)
	}
}

func healthOf(behavior string) engine.Health {
	switch behavior {
	case "unreachable":
		return engine.Health{Problem: failure(hubv1.ClassTransient, hubv1.CodeDisconnected, "connection refused")}
	case "unauthorized":
		return engine.Health{Problem: failure(hubv1.ClassTransient, hubv1.CodeComponentFailing, "401 Unauthorized")}
	}
	return engine.Health{Delivered: behavior != "idle" && behavior != "slow"}
}

// report builds a report and checks it against the actual runs.
func (w *simulator) report(heartbeat, acked bool) agentv1.Report {
	w.t.Helper()
	r := w.core.Report(heartbeat, func(string) *hubv1.Metrics { return &hubv1.Metrics{} })
	if w.store.Dead {
		return r
	}
	for _, s := range r.Streams {
		w.checkReported(s)
	}
	if acked {
		w.core.Reported(r, agentv1.ReportResponse{AcceptedSeq: r.ReportSeq})
	}
	return r
}

func (w *simulator) checkReported(s agentv1.StreamReport) {
	w.t.Helper()
	var live []*simRun
	for _, r := range w.runs {
		if r.stream == s.StreamID && r.boot == w.core.Boot().Seq {
			live = append(live, r)
		}
	}
	switch s.State {
	case hubv1.StateRunning:
		if len(live) != 1 || !live[0].ready && s.Error == nil || live[0].version != s.ConfigVersion {
			w.t.Fatalf("%s is reported running %s, but there is %+v", s.StreamID, s.ConfigVersion, live)
		}
	case hubv1.StateStopped, hubv1.StateAbsent, hubv1.StateCompleted:
		if len(live) > 0 {
			w.t.Fatalf("%s is reported %s, but there is %+v", s.StreamID, s.State, live[0])
		}
	}
	if s.Generation < w.reported[s.StreamID] {
		w.t.Fatalf("%s: generation %d is reported after %d", s.StreamID, s.Generation, w.reported[s.StreamID])
	}
	if s.Generation < w.accepted[s.StreamID].Generation {
		w.t.Fatalf("%s: generation %d is reported, and %d was accepted", s.StreamID, s.Generation, w.accepted[s.StreamID].Generation)
	}
	w.reported[s.StreamID] = s.Generation
	for _, id := range s.CompletedActions {
		if !w.proven[id] {
			w.t.Fatalf("action %s reported completed before its run was ready", id)
		}
	}
}

// settle runs the simulation until it is idle.
func (w *simulator) settle() {
	w.t.Helper()
	for range 1000 {
		w.reconcile()
		if len(w.pending) > 0 {
			w.act(0)
			continue
		}
		before := len(w.runs)
		moved := false
		for _, token := range w.tokens() {
			if r := w.runs[token]; r.boot == w.core.Boot().Seq {
				was := *r
				w.progress(r)
				moved = moved || len(w.runs) != before || *r != was
				break
			}
		}
		for _, token := range w.tokens()[min(1, len(w.runs)):] {
			if r := w.runs[token]; r != nil && r.boot == w.core.Boot().Seq {
				was := *r
				w.progress(r)
				moved = moved || w.runs[token] == nil || *r != was
			}
		}
		if !moved && len(w.pending) == 0 {
			if w.reconcile(); len(w.pending) == 0 {
				return
			}
		}
	}
	w.t.Fatalf("simulation did not settle")
}

// advance settles at every wake-up that the core asks for during d.
func (w *simulator) advance(d time.Duration) {
	w.t.Helper()
	for end := w.now.Add(d); ; {
		w.settle()
		_, wake := w.core.Effects(ctx)
		if wake.IsZero() || wake.After(end) {
			w.now = end
			return
		}
		w.now = wake
	}
}

func (w *simulator) tokens() []string {
	var out []string
	for token := range w.runs {
		out = append(out, token)
	}
	slices.Sort(out)
	return out
}

// state returns the stream's observed state.
func (w *simulator) state(stream string) agentv1.StreamReport {
	w.t.Helper()
	for _, s := range w.core.Streams() {
		if s.StreamID == stream {
			return s.StreamReport
		}
	}
	w.t.Fatalf("there is no stream %s", stream)
	return agentv1.StreamReport{}
}

func (w *simulator) attempt(stream string) Attempt {
	w.t.Helper()
	rec := w.stored(stream)
	return *rec.attempt()
}
