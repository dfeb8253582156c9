package model

import (
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/agent"
	"freehold.dev/freehold/internal/hub"
)

// newScenario returns a simulation without random faults.
func newScenario(t *testing.T, nodes int) *simulation {
	t.Helper()
	dir := scratch(t)
	sim := newSimulation(t, dir, nodes)
	t.Cleanup(func() {
		sim.close()
		_ = os.RemoveAll(dir)
	})
	sim.converge()
	return sim
}

func (sim *simulation) stream(node, stream string) hubv1.Stream {
	sim.t.Helper()
	return get[hubv1.Stream](sim, streamPath(node, stream))
}

// wantInSync fails unless the stream is in sync at the generation.
func (sim *simulation) wantInSync(node, stream string, generation int64) {
	sim.t.Helper()
	if s := sim.stream(node, stream); s.Convergence != hubv1.ConvergenceInSync || s.Observed.Generation != generation {
		sim.t.Fatalf("%s/%s is not in_sync at generation %d: %s", node, stream, generation, sim.describe(s))
	}
}

// accept fails unless the write is accepted.
func (o *operator) accept(p *write) {
	o.sim.t.Helper()
	if out := o.do(p); !out.ok() {
		o.sim.t.Fatalf("%s: %d %s", p, out.status, out.body)
	}
}

// accepted returns the generation of the stream that the agent last accepted, if any.
func (n *node) accepted(stream string) []int64 {
	var generations []int64
	for _, st := range n.core.Streams() {
		if st.StreamID == stream {
			generations = append(generations, st.Accepted.Generation)
		}
	}
	return generations
}

// A node is offline for a day of writes, restarts and hub crashes.
func TestOfflineNodeGetsLatestGeneration(t *testing.T) {
	sim := newScenario(t, 2)
	offline, other := sim.nodes[0], sim.nodes[1]
	sim.operator.accept(sim.operator.put(offline.name, "orders", hubv1.StateRunning, "cfg-1"))
	sim.converge()
	sim.wantInSync(offline.name, "orders", 1)

	for hour := range 24 {
		sim.operator.accept(sim.operator.put(offline.name, "orders", hubv1.StateRunning, sim.operator.healthyVersions[hour%2]))
		if hour%5 == 0 {
			sim.operator.accept(sim.operator.restart(offline.name, "orders"))
		}
		if hour%7 == 0 {
			sim.hub.crash()
		}
		const step = 5 * time.Minute
		for range time.Hour / step {
			sim.advance(step)
			other.exchange()
			sim.hub.reconcile()
		}
		sim.check()
	}
	sim.operator.accept(sim.operator.put(offline.name, "orders", hubv1.StateRunning, sim.operator.healthyVersions[1]))
	last := sim.stream(offline.name, "orders")
	if last.Convergence == hubv1.ConvergenceInSync || last.Observed.Generation != 1 {
		t.Fatalf("stream changed without a report: %s", sim.describe(last))
	}
	if n := get[hubv1.Node](sim, "/api/v1/nodes/"+offline.name); n.State != hubv1.PresenceOffline {
		t.Fatalf("node is %s after a day without reports", n.State)
	}

	// Record every generation that the node accepts from now on.
	took := map[int64]bool{}
	for range 20 {
		offline.exchange()
		for _, generation := range offline.accepted("orders") {
			took[generation] = true
		}
		offline.settle()
		sim.advance(time.Second)
		sim.hub.reconcile()
		sim.check()
	}
	sim.wantInSync(offline.name, "orders", last.Desired.Generation)
	delete(took, 1)
	if len(took) != 1 || !took[last.Desired.Generation] {
		t.Fatalf("node accepted generations %v, want only %d", took, last.Desired.Generation)
	}
	attempts := 0
	for _, o := range get[meta.Page[hubv1.Operation]](sim, "/api/v1/operations?page_size=100&node_id="+offline.name).Items {
		if o.Generation > 1 {
			attempts += o.Attempts
		}
		if o.Generation > 1 && o.Generation < last.Desired.Generation && o.State != hubv1.IntentSuperseded {
			t.Fatalf("operation %s is %s", o.IntentID, o.State)
		}
	}
	if attempts != 1 {
		t.Fatalf("%d commands were sent for the generations after the first", attempts)
	}
	if starts := sim.oracle.stops; len(starts) != 0 {
		t.Fatalf("restarts that were superseded were run: %v", starts)
	}
}

// clone copies a node's disk and credentials to another machine.
func (sim *simulation) clone(n *node) *node {
	sim.t.Helper()
	c := &node{sim: sim, name: n.name, label: n.name + "-clone", engine: newEngine(), key: n.key, refresh: n.refresh}
	n.close()
	c.path = n.path + "-clone"
	copyStore(sim, n.path, c.path)
	n.store = openStore(sim, n.path, agent.Kinds())
	n.boot()
	c.store = openStore(sim, c.path, agent.Kinds())
	c.boot()
	sim.nodes = append(sim.nodes, c)
	return c
}

func (sim *simulation) conditions(node string) []hubv1.NodeCondition {
	return get[hubv1.Node](sim, "/api/v1/nodes/"+node).Conditions
}

// The hub must reject one of the two agents, set the condition and use only the other's reports.
func TestClonedNodeIsDetected(t *testing.T) {
	for _, ahead := range []int{0, 1, 2} {
		t.Run(fmt.Sprintf("clone is %d boots ahead", ahead), func(t *testing.T) {
			sim := newScenario(t, 1)
			n := sim.nodes[0]
			sim.operator.accept(sim.operator.put(n.name, "orders", hubv1.StateRunning, "cfg-1"))
			sim.converge()
			c := sim.clone(n)
			for range ahead {
				c.crash()
			}
			for range 20 {
				for _, m := range sim.nodes {
					m.clean()
					m.exchange()
					m.settle()
				}
				sim.advance(time.Second)
				sim.hub.reconcile()
				sim.check()
			}
			found := sim.conditions(n.name)
			if len(found) != 1 || found[0].Type != hubv1.ConditionIdentityConflict || !strings.Contains(found[0].Message, "if its disk was cloned") {
				t.Fatalf("conditions = %+v", found)
			}
			if (n.conflicts > 0) == (c.conflicts > 0) {
				t.Fatalf("agents got %d and %d conflict errors, want errors for exactly one agent", n.conflicts, c.conflicts)
			}
			winner, loser := n, c
			if n.conflicts > 0 {
				winner, loser = c, n
			}
			sim.operator.accept(sim.operator.put(n.name, "orders", hubv1.StateRunning, "cfg-2"))
			for range 10 {
				for _, m := range sim.nodes {
					m.exchange()
					m.settle()
				}
				sim.advance(time.Second)
				sim.hub.reconcile()
				sim.check()
			}
			sim.wantInSync(n.name, "orders", 2)
			if loser.status("orders").Accepted.Generation != 1 || winner.status("orders").Accepted.Generation != 2 {
				t.Fatalf("generation 2 went to the wrong agent: %s has %+v, %s has %+v", winner.label, winner.status("orders").Accepted, loser.label, loser.status("orders").Accepted)
			}

			// Removing one agent clears the condition.
			sim.nodes = slices.DeleteFunc(sim.nodes, func(m *node) bool { return m == loser })
			loser.close()
			sim.advance(11 * time.Minute)
			sim.converge()
			if left := sim.conditions(n.name); len(left) > 0 {
				t.Fatalf("conditions with one agent = %+v", left)
			}
		})
	}
}

// After a restore, streams whose node is ahead are blocked until the next write. No restart runs
// twice.
func TestRestoreFromBackup(t *testing.T) {
	sim := newScenario(t, 2)
	n, other := sim.nodes[0], sim.nodes[1]
	for _, m := range sim.nodes {
		sim.operator.accept(sim.operator.put(m.name, "orders", hubv1.StateRunning, "cfg-1"))
		sim.operator.accept(sim.operator.put(m.name, "rides", hubv1.StateRunning, "cfg-1"))
	}
	sim.converge()
	sim.hub.snapshot()
	part := sim.oracle.snapshot()

	sim.operator.accept(sim.operator.put(n.name, "orders", hubv1.StateRunning, "cfg-2"))
	sim.operator.accept(sim.operator.restart(n.name, "orders"))
	sim.operator.accept(sim.operator.put(other.name, "orders", hubv1.StateStopped, ""))
	sim.operator.accept(sim.operator.put(n.name, "new", hubv1.StateRunning, "cfg-1"))
	sim.converge()
	sim.wantInSync(n.name, "orders", 3)
	restarts := fmt.Sprint(sim.oracle.stops)

	sim.hub.restore()
	sim.oracle.restore(part)
	sim.operator.readAll()
	sim.converge()
	for _, m := range sim.nodes {
		s := sim.stream(m.name, "orders")
		if s.Convergence != hubv1.ConvergenceBlocked || s.ConvergenceReason != hub.CodeNodeAhead {
			t.Fatalf("%s should be blocked with node_ahead: %s", m.name, sim.describe(s))
		}
		sim.wantInSync(m.name, "rides", 1)
	}
	if s := sim.stream(n.name, "new"); s.Desired != nil || s.Observed == nil || s.Convergence != hubv1.ConvergenceUnknown {
		t.Fatalf("undeclared stream = %s", sim.describe(s))
	}
	for _, m := range sim.nodes {
		sim.operator.accept(sim.operator.put(m.name, "orders", hubv1.StateRunning, "cfg-1"))
	}
	sim.operator.accept(sim.operator.put(n.name, "new", hubv1.StateAbsent, ""))
	sim.converge()
	sim.wantInSync(n.name, "orders", 4)
	sim.wantInSync(other.name, "orders", 3)
	sim.wantInSync(n.name, "new", 2)
	if now := fmt.Sprint(sim.oracle.stops); now != restarts {
		t.Fatalf("restarts were run again: %s, and before %s", now, restarts)
	}
}

// A restored hub reuses a generation for the version that the node still runs, while the node waits
// for a version that was lost. The outcome must not depend on what the node reports first.
func TestReusedGeneration(t *testing.T) {
	for _, fetchFirst := range []bool{true, false} {
		t.Run(fmt.Sprintf("fetchFirst=%v", fetchFirst), func(t *testing.T) {
			sim := newScenario(t, 1)
			n := sim.nodes[0]
			sim.operator.accept(sim.operator.put(n.name, "orders", hubv1.StateRunning, "cfg-1"))
			sim.converge()
			sim.hub.snapshot()
			part := sim.oracle.snapshot()
			sim.operator.accept(sim.operator.put(n.name, "orders", hubv1.StateRunning, sim.operator.publish(healthy)))
			n.exchange()

			sim.hub.restore()
			sim.oracle.restore(part)
			sim.operator.readAll()
			sim.operator.accept(sim.operator.put(n.name, "orders", hubv1.StateRunning, "cfg-1"))
			if fetchFirst {
				n.settle()
			}
			n.exchange() // renews the session
			n.exchange()
			if s := sim.stream(n.name, "orders"); s.Convergence == hubv1.ConvergenceInSync {
				t.Errorf("stream is in_sync although the node has another target: %s", sim.describe(s))
			}
			sim.converge()
			s := sim.stream(n.name, "orders")
			if s.Convergence != hubv1.ConvergenceBlocked || s.ConvergenceReason != hubv1.CodeGenerationConflict {
				t.Fatalf("stream should be blocked with generation_conflict: %s", sim.describe(s))
			}

			sim.operator.accept(sim.operator.put(n.name, "orders", hubv1.StateRunning, "cfg-1"))
			sim.converge()
			sim.wantInSync(n.name, "orders", 3)
		})
	}
}

// A restored hub reuses config version names. Running the old content must not count as in sync.
func TestReusedConfigVersionName(t *testing.T) {
	for _, behavior := range []string{healthy, rejected, slow} {
		t.Run(behavior, func(t *testing.T) {
			sim := newScenario(t, 1)
			n := sim.nodes[0]
			sim.hub.snapshot()
			part := sim.oracle.snapshot()
			version := sim.operator.publish(healthy)
			sim.operator.accept(sim.operator.put(n.name, "orders", hubv1.StateRunning, version))
			sim.converge()
			sim.wantInSync(n.name, "orders", 1)

			sim.hub.restore()
			sim.oracle.restore(part)
			sim.operator.readAll()
			if again := sim.operator.publish(behavior); again != version {
				t.Fatalf("want name %s to be reused, got %s", version, again)
			}
			// First at the node's own generation, before it reports, then at the next one.
			for range 2 {
				sim.operator.accept(sim.operator.put(n.name, "orders", hubv1.StateRunning, version))
				for range 30 {
					n.exchange()
					n.settle()
					sim.advance(time.Second)
					sim.hub.reconcile()
					sim.check()
				}
			}
			if s := sim.stream(n.name, "orders"); (s.Convergence == hubv1.ConvergenceInSync) != (behavior == healthy) {
				t.Fatalf("with %s content, stream = %s", behavior, sim.describe(s))
			}
		})
	}
}

func TestNodeDiskLoss(t *testing.T) {
	sim := newScenario(t, 1)
	n := sim.nodes[0]
	sim.operator.accept(sim.operator.put(n.name, "orders", hubv1.StateRunning, "cfg-1"))
	sim.converge()
	sim.operator.accept(sim.operator.restart(n.name, "orders"))
	sim.converge()
	sim.wantInSync(n.name, "orders", 2)
	n.wipe()
	sim.converge()
	sim.wantInSync(n.name, "orders", 2)
	if len(sim.oracle.stops) != 1 {
		t.Fatalf("restarts: %v", sim.oracle.stops)
	}
	// An unconfirmed restart is blocked rather than repeated.
	sim.operator.accept(sim.operator.restart(n.name, "orders"))
	n.exchange() // the node receives the command
	n.wipe()
	sim.converge()
	if s := sim.stream(n.name, "orders"); s.Convergence != hubv1.ConvergenceBlocked || s.ConvergenceReason != "action_interrupted" {
		t.Fatalf("want action_interrupted, got %s", sim.describe(s))
	}
	sim.operator.accept(sim.operator.put(n.name, "orders", hubv1.StateRunning, "cfg-1"))
	sim.converge()
	sim.wantInSync(n.name, "orders", 4)
}

func TestHubDiskFull(t *testing.T) {
	sim := newScenario(t, 1)
	n := sim.nodes[0]
	sim.operator.accept(sim.operator.put(n.name, "orders", hubv1.StateRunning, "cfg-1"))
	sim.hub.store.Full = true
	for range 10 {
		n.exchange()
		n.settle()
		sim.advance(time.Second)
		sim.hub.reconcile()
		sim.check()
	}
	if out := sim.operator.do(sim.operator.put(n.name, "orders", hubv1.StateRunning, "cfg-2")); out.status != http.StatusServiceUnavailable || out.code() != "repository_unavailable" {
		t.Fatalf("full disk: got %d %s, want 503", out.status, out.body)
	}
	sim.hub.store.Full = false
	sim.converge()
	sim.wantInSync(n.name, "orders", 1)
}

// The agent crashes at each step of a restart in turn.
func TestAgentCrashDuringRestart(t *testing.T) {
	interrupted := 0
	for steps := range 8 {
		sim := newScenario(t, 1)
		n := sim.nodes[0]
		sim.operator.accept(sim.operator.put(n.name, "orders", hubv1.StateRunning, "cfg-1"))
		sim.converge()
		sim.operator.accept(sim.operator.restart(n.name, "orders"))
		n.exchange()
		for range steps {
			n.step()
		}
		n.crash()
		sim.converge()
		s := sim.stream(n.name, "orders")
		switch {
		case s.Convergence == hubv1.ConvergenceInSync && sim.oracle.stops[n.name+"/orders/"+s.Desired.ActionID] <= 1:
		case s.Convergence == hubv1.ConvergenceBlocked && s.ConvergenceReason == "action_interrupted":
			interrupted++
		default:
			t.Fatalf("the agent died after %d steps of a restart, and the stream is %s", steps, sim.describe(s))
		}
		if engineState := n.engineState("orders"); len(engineState.live) != 1 {
			t.Fatalf("the agent died after %d steps of a restart, and the stream does not run: %+v", steps, engineState)
		}
	}
	if interrupted == 0 || interrupted == 8 {
		t.Fatalf("%d of 8 crashes interrupted the restart, want some but not all", interrupted)
	}
}

// step performs the node's next action.
func (n *node) step() {
	n.sim.t.Helper()
	if len(n.pending) > 0 {
		n.act(0)
		return
	}
	for _, token := range n.engine.tokens(n.core) {
		if n.progress(n.engine.runs[token]) {
			return
		}
	}
	n.plan()
}
