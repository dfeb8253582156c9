package agent

import (
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/testkit/property"
)

// This test injects late, duplicate and reordered commands, failing and hanging runs, a full disk,
// hub outages and crashes at any write. The simulator checks invariants at each step, and every
// stream must converge once the faults stop.
func TestInvariantsUnderRandomFaults(t *testing.T) {
	path := filepath.Join(t.TempDir(), "agent.db")
	open := func() store.Store {
		s, err := sqlite.Open(ctx, path, sqlite.Options{Kinds: Kinds(), Readers: 1})
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	s := open()
	defer func() { _ = s.Close() }()
	property.Check(t, func(t *rapid.T) {
		wipe(t, s)
		w := newSimulator(t, s)
		c := &randomWalk{simulator: w, t: t, next: map[string]int64{}}
		for range rapid.IntRange(10, 80).Draw(t, "steps") {
			c.step()
			if w.store.Dead {
				w.boot()
			}
		}
		if rapid.IntRange(0, 9).Draw(t, "reopen") == 0 {
			if err := s.Close(); err != nil {
				t.Fatalf("close: %v", err)
			}
			s = open()
			w.store.Store = s
			w.boot()
		}
		c.converge()
	})
}

// randomWalk applies random events to a simulator.
type randomWalk struct {
	*simulator
	t    *rapid.T
	sent []agentv1.Command
	next map[string]int64
}

var (
	propStreams  = []string{"a", "b"}
	propVersions = []string{"cfg-1", "cfg-2", "cfg-3"}
	behaviors    = []string{"ok", "ok", "rejected", "rejected late", "fails", "finishes", "slow", "no secret", "idle", "unreachable", "unauthorized"}
)

func (c *randomWalk) step() {
	switch rapid.SampledFrom([]string{
		"command", "command", "redeliver", "look", "look", "look", "act", "act", "act", "progress", "progress", "progress",
		"report", "clock", "engine", "hub", "disk", "crash", "doom", "clean", "clean", "adopt", "settle",
	}).Draw(c.t, "step") {
	case "command":
		c.command()
	case "redeliver":
		c.redeliver()
	case "look":
		c.reconcile()
	case "act":
		if len(c.pending) > 0 {
			c.act(rapid.IntRange(0, len(c.pending)-1).Draw(c.t, "which"))
		}
	case "progress":
		c.someRun()
	case "report":
		c.report(rapid.Bool().Draw(c.t, "heartbeat"), rapid.Bool().Draw(c.t, "acked"))
	case "clock":
		c.now = c.now.Add(time.Duration(rapid.SampledFrom([]int{1, 10, 100}).Draw(c.t, "seconds")) * time.Second)
	case "engine":
		c.engine[rapid.SampledFrom(propVersions).Draw(c.t, "version")] = rapid.SampledFrom(behaviors).Draw(c.t, "behavior")
	case "hub":
		c.offline = !c.offline
	case "disk":
		c.store.Full = !c.store.Full
	case "crash":
		c.boot()
	case "doom":
		c.store.Writes, c.store.Durable = rapid.IntRange(1, 4).Draw(c.t, "writes"), rapid.Bool().Draw(c.t, "durable")
	case "adopt":
		c.adopt()
	case "settle":
		if c.store.Writes == 0 {
			c.settle()
		}
	case "clean":
		c.clean()
	}
}

func (c *randomWalk) command() {
	stream := rapid.SampledFrom(propStreams).Draw(c.t, "stream")
	c.next[stream]++
	generation := c.next[stream]
	state := rapid.SampledFrom([]hubv1.State{hubv1.StateRunning, hubv1.StateRunning, hubv1.StateRunning, hubv1.StateStopped, hubv1.StateAbsent}).Draw(c.t, "state")
	version, action := rapid.SampledFrom(propVersions).Draw(c.t, "version"), ""
	if state == hubv1.StateRunning && rapid.IntRange(0, 2).Draw(c.t, "restart") == 0 {
		action = fmt.Sprintf("act-%s-%d", stream, generation)
		if prev := c.accepted[stream]; prev.State == hubv1.StateRunning {
			version = prev.ConfigVersion
		}
	}
	c.deliver(command(stream, generation, state, version, action))
}

func (c *randomWalk) redeliver() {
	if len(c.sent) == 0 {
		return
	}
	cmd := c.sent[rapid.IntRange(0, len(c.sent)-1).Draw(c.t, "sent")]
	if rapid.Bool().Draw(c.t, "new attempt") {
		cmd.AttemptID += "+"
	}
	c.deliver(cmd)
}

// deliver delivers a command, sometimes after it has expired, in which case nothing may change.
func (c *randomWalk) deliver(cmd agentv1.Command) {
	c.sent = append(c.sent, cmd)
	if rapid.IntRange(0, 5).Draw(c.t, "late") > 0 {
		_ = c.accept(cmd)
		return
	}
	before := c.core.Streams()
	_ = c.core.Accept(ctx, []agentv1.Command{cmd}, c.now.Add(-time.Minute))
	after := c.core.Streams()
	if len(before) != len(after) || slices.ContainsFunc(after, func(s StreamStatus) bool {
		return s.Attempt != nil && !slices.ContainsFunc(before, func(b StreamStatus) bool { return b.Attempt != nil && b.Attempt.ID == s.Attempt.ID })
	}) {
		c.t.Fatalf("expired command was accepted: %+v", cmd)
	}
}

func (c *randomWalk) someRun() {
	var live []*simRun
	for _, token := range c.tokens() {
		if r := c.runs[token]; r.boot == c.core.Boot().Seq {
			live = append(live, r)
		}
	}
	if len(live) > 0 {
		c.progress(live[rapid.IntRange(0, len(live)-1).Draw(c.t, "run")])
	}
}

// converge removes all faults and checks that each stream reaches its target or reports an error.
func (c *randomWalk) converge() {
	c.store.Full, c.offline, c.store.Writes = false, false, 0
	for version, behavior := range c.engine {
		if behavior != "rejected" && behavior != "rejected late" {
			c.engine[version] = "ok"
		}
	}
	c.now = c.now.Add(2 * time.Minute)
	c.clean()
	for range 3 {
		c.settle()
		c.now = c.now.Add(2 * time.Minute)
	}
	c.settle()
	c.report(true, true)
	if c.core.Dirty() {
		c.t.Fatalf("there is something left to report: %+v", c.core.Report(false, nil))
	}
	for _, s := range c.core.Streams() {
		c.checkConverged(s)
	}
}

func (c *randomWalk) checkConverged(s StreamStatus) {
	rec := c.stored(s.StreamID)
	if rec.attempt().open() {
		c.t.Fatalf("%s: the attempt is still open: %+v", s.StreamID, rec)
	}
	rejected := c.engine[s.Accepted.ConfigVersion] == "rejected" || c.engine[s.Accepted.ConfigVersion] == "rejected late"
	switch {
	case s.Accepted.State == hubv1.StateRunning && rec.completed(rec.desired()):
		if s.State != hubv1.StateCompleted {
			c.t.Fatalf("%s has finished, and is %s", s.StreamID, s.State)
		}
		return
	case s.Accepted.State == hubv1.StateRunning && (rejected || rec.Failure != nil):
		if s.State == hubv1.StateRunning && s.ConfigVersion == s.Accepted.ConfigVersion && rejected {
			return // started before the engine began to reject it
		}
		if s.Error == nil {
			c.t.Fatalf("%s missed its target without reporting an error: %+v", s.StreamID, rec)
		}
		return
	}
	if s.State != s.Accepted.State || s.ConfigVersion != s.Accepted.ConfigVersion || !rec.reached() {
		c.t.Fatalf("%s is %s %s, and should be %+v", s.StreamID, s.State, s.ConfigVersion, s.Accepted)
	}
	if id := s.Accepted.ActionID; id != "" && s.Accepted.State == hubv1.StateRunning {
		if a := rec.action(id); a == nil || a.State == ActionStarted {
			c.t.Fatalf("%s: restart %s was never resolved: %+v", s.StreamID, id, rec)
		}
	}
}

// This test crashes at each write of a fixed command sequence. Nothing may be lost or repeated.
func TestCrashAtEveryWrite(t *testing.T) {
	path := []agentv1.Command{
		command("a", 1, hubv1.StateRunning, "cfg-1", ""), command("a", 2, hubv1.StateRunning, "cfg-2", ""), command("a", 3, hubv1.StateRunning, "cfg-2", "act-1"),
		command("a", 4, hubv1.StateRunning, "cfg-bad", ""), command("a", 5, hubv1.StateRunning, "cfg-1", "act-2"), command("a", 6, hubv1.StateStopped, "cfg-1", ""),
		command("a", 7, hubv1.StateRunning, "cfg-1", ""), command("a", 8, hubv1.StateAbsent, "cfg-1", ""),
	}
	writes, s := 0, openTestStore(t)
	for at := 1; at == 1 || at <= writes; at++ {
		for _, durable := range []bool{false, true} {
			wipe(t, s)
			w := newSimulator(t, s)
			w.engine["cfg-bad"] = "rejected late"
			w.store.Writes, w.store.Durable = at, durable
			for _, cmd := range path {
				for w.accept(cmd) != nil || w.store.Dead {
					w.boot() // the hub redelivers the command
					w.clean()
				}
				w.settle()
				if w.store.Dead {
					w.boot()
					w.clean()
					w.settle()
				}
				w.report(true, true)
			}
			last := w.state("a")
			if last.State != hubv1.StateAbsent || last.Generation != 8 || len(w.runs) > 0 {
				t.Fatalf("crash at write %d (durable %v): %+v, runs %+v", at, durable, last, w.runs)
			}
			if at == 1 && !durable {
				writes = countWrites(t, path)
			}
		}
	}
	if writes < 2*len(path) {
		t.Fatalf("only %d writes were tried", writes)
	}
}

func countWrites(t *testing.T, path []agentv1.Command) int {
	w := newSimulator(t, openTestStore(t))
	w.engine["cfg-bad"] = "rejected late"
	n := 0
	check := w.store.Written
	w.store.Written = func(r store.Reader) { n++; check(r) }
	for _, cmd := range path {
		mustAccept(t, w, cmd)
		w.settle()
	}
	return n
}
