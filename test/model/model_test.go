package model

import (
	"maps"
	"net/http"
	"os"
	"testing"
	"time"

	"pgregory.net/rapid"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/property"
)

// TestModel interleaves operator writes with random faults: delayed, duplicated, reordered and lost
// messages, crashes at any write, full and lost disks, clock jumps, suspended machines, failing
// engines and restores from backup. It checks the invariants after each step. Once the faults stop,
// every stream must converge, or be blocked for a valid reason and converge after the next write.
func TestModel(t *testing.T) {
	runs := 0
	tally := map[string]int{}
	property.Check(t, func(rt *rapid.T) {
		runs++
		dir := scratch(t)
		defer func() { _ = os.RemoveAll(dir) }()
		sim := newSimulation(rt, dir, 2)
		defer sim.close()
		sim.tally = tally
		c := &driver{simulation: sim, t: rt}
		c.begin()
		for range rapid.IntRange(10, 150).Draw(rt, "steps") {
			c.step()
			sim.check()
		}
		c.heal()
	})
	t.Logf("coverage of %d runs: %v", runs, tally)
}

// scratch returns a temporary directory, in memory if possible. The model does not test power loss.
func scratch(t *testing.T) string {
	t.Helper()
	base := "/dev/shm"
	if info, err := os.Stat(base); err != nil || !info.IsDir() {
		base = ""
	}
	dir, err := os.MkdirTemp(base, "freehold-model-")
	if err != nil {
		dir, err = os.MkdirTemp("", "freehold-model-")
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

// driver applies random events to a simulation.
type driver struct {
	*simulation
	t *rapid.T
	// copied is the oracle's state at the time of the backup.
	copied    *oracle
	responses map[string]storedResponse
	// wiped is set if a node lost its disk since the backup. A restore would then erase all
	// evidence of past restarts, so the two are not combined.
	wiped bool
}

var streams = []string{"orders", "rides"}

// stepKinds lists the events, repeated by weight.
var stepKinds = []string{
	"write", "write", "write", "write", "retry", "deliver", "deliver", "deliver", "deliver", "deliver", "duplicate", "lose", "respond", "respond", "respond", "respond",
	"lose response", "send", "send", "send", "send", "plan", "plan", "plan", "act", "act", "act", "progress", "progress", "progress",
	"work", "work", "work", "work", "exchange", "exchange", "exchange", "exchange", "settle", "settle", "exchange", "exchange", "exchange", "exchange", "reconcile", "reconcile", "reconcile", "time", "time", "time", "time",
	"agent crash", "agent crash", "agent crash", "agent crash on write", "agent crash on write", "agent disk", "clean", "clean", "suspend", "hub crash", "hub crash on write", "hub disk", "hub clock",
	"janitor", "rare",
}

func (c *driver) step() {
	kind := rapid.SampledFrom(stepKinds).Draw(c.t, "step")
	switch kind {
	case "write":
		c.write()
	case "retry":
		if o := c.operator; len(o.writes) > 0 {
			c.send(packet{write: o.writes[c.below(len(o.writes), "which")]})
		}
	case "deliver", "duplicate", "lose", "respond", "lose response":
		c.networkStep(kind)
	case "time":
		c.advance(rapid.SampledFrom([]time.Duration{10 * time.Millisecond, time.Second, 3 * time.Second, 16 * time.Second, 50 * time.Second, 3 * time.Minute}).Draw(c.t, "time"))
	case "reconcile":
		c.hub.reconcile()
	case "janitor":
		c.hub.runJanitor()
	case "rare":
		c.rare()
	case "hub crash", "hub crash on write", "hub disk", "hub clock":
		c.hubStep(kind)
	default:
		n := c.nodes[c.below(len(c.nodes), "node")]
		c.nodeStep(kind, n)
		n.restartIfDead()
	}
}

// begin usually starts some streams before the first fault.
func (c *driver) begin() {
	if rapid.IntRange(0, 3).Draw(c.t, "empty") == 0 {
		return
	}
	for _, n := range c.nodes {
		for _, stream := range streams {
			c.operator.do(c.operator.put(n.name, stream, hubv1.StateRunning, c.operator.healthyVersions[0]))
		}
		for range 3 {
			n.exchange()
			n.settle()
		}
	}
}

func (c *driver) below(n int, label string) int { return rapid.IntRange(0, n-1).Draw(c.t, label) }

func (c *driver) networkStep(kind string) {
	switch up, down := len(c.network.toHub), len(c.network.toNode); {
	case kind == "respond" && down > 0:
		i := c.below(down, "which")
		n := c.network.toNode[i].call.node
		c.deliverResponse(i)
		n.restartIfDead()
	case kind == "lose response" && down > 0:
		c.loseResponse(c.below(down, "which"))
	case kind == "deliver" && up > 0:
		c.deliver(c.below(up, "which"), false)
	case kind == "duplicate" && up > 0:
		c.deliver(c.below(up, "which"), true)
	case kind == "lose" && up > 0:
		c.lose(c.below(up, "which"))
	}
}

func (c *driver) nodeStep(kind string, n *node) {
	switch kind {
	case "send":
		n.sendRequests()
	case "plan":
		n.plan()
	case "act":
		if len(n.pending) > 0 {
			n.act(c.below(len(n.pending), "which"))
		}
	case "progress":
		if tokens := n.engine.tokens(n.core); len(tokens) > 0 {
			n.progress(n.engine.runs[tokens[c.below(len(tokens), "run")]])
		}
	case "settle":
		n.settle()
	case "exchange":
		n.exchange()
	case "work":
		n.exchange()
		n.settle()
	case "agent crash":
		if rapid.IntRange(0, 3).Draw(c.t, "reopen") == 0 {
			n.reopen()
			break
		}
		n.crash()
	case "agent crash on write":
		n.store.Writes, n.store.Durable = rapid.IntRange(1, 4).Draw(c.t, "writes"), rapid.Bool().Draw(c.t, "durable")
	case "agent disk":
		n.store.Full = !n.store.Full
		c.logf("%s: disk full %v", n.label, n.store.Full)
	case "clean":
		n.clean()
	case "suspend":
		n.suspended += rapid.SampledFrom([]time.Duration{time.Second, 40 * time.Second, 10 * time.Minute}).Draw(c.t, "for")
		c.advance(rapid.SampledFrom([]time.Duration{time.Second, 40 * time.Second, 10 * time.Minute}).Draw(c.t, "away"))
		n.suspended = min(n.suspended, c.elapsed)
	}
}

func (c *driver) hubStep(kind string) {
	switch kind {
	case "hub crash":
		c.logf("the hub crashes")
		c.hub.crash()
	case "hub crash on write":
		c.hub.store.Writes, c.hub.store.Durable = rapid.IntRange(1, 4).Draw(c.t, "writes"), rapid.Bool().Draw(c.t, "durable")
	case "hub disk":
		c.hub.store.Full = !c.hub.store.Full
		c.logf("hub: disk full %v", c.hub.store.Full)
	case "hub clock":
		by := rapid.SampledFrom([]time.Duration{-2 * time.Hour, -5 * time.Minute, -20 * time.Second, 20 * time.Second, 5 * time.Minute, 2 * time.Hour}).Draw(c.t, "by")
		c.hub.drift += by
		c.logf("the hub's clock jumps by %s", by)
	}
}

// rare performs an infrequent administrative event.
func (c *driver) rare() {
	if c.hub.store.Full || c.hub.store.Writes > 0 {
		return // these need a healthy hub
	}
	switch rapid.SampledFrom([]string{"publish", "publish", "wipe", "snapshot", "snapshot", "restore"}).Draw(c.t, "rare") {
	case "publish":
		c.operator.publish(healthy)
	case "wipe":
		if !c.hub.restored {
			c.wiped = true
			c.nodes[c.below(len(c.nodes), "node")].wipe()
		}
	case "snapshot":
		c.logf("hub: backup")
		c.hub.snapshot()
		part := c.oracle.snapshot()
		c.copied, c.responses, c.wiped = &part, maps.Clone(c.operator.responses), false
	case "restore":
		if c.copied != nil && !c.wiped {
			c.logf("hub: restore")
			c.hub.restore()
			c.oracle.restore(*c.copied)
			c.operator.responses = maps.Clone(c.responses)
			c.operator.readAll()
		}
	}
}

// write sends a random operator mutation.
func (c *driver) write() {
	o := c.operator
	node, stream := c.nodes[c.below(len(c.nodes), "node")].name, rapid.SampledFrom(streams).Draw(c.t, "stream")
	p := c.draw(node, stream)
	if p == nil {
		return
	}
	if rapid.IntRange(0, 3).Draw(c.t, "keyed") == 0 {
		p.key = c.id("key-")
		o.writes = append(o.writes, p)
	}
	if p.cancel == "" && rapid.IntRange(0, 3).Draw(c.t, "matching") == 0 {
		p.match = max(0, o.targets[node+"/"+stream].desired.Generation-int64(rapid.SampledFrom([]int{0, 0, 0, 1}).Draw(c.t, "behind")))
	}
	c.send(packet{write: p})
	if rapid.IntRange(0, 4).Draw(c.t, "slow") > 0 {
		c.deliver(len(c.network.toHub)-1, false)
	}
}

func (c *driver) draw(node, stream string) *write {
	o := c.operator
	post := func(action string) *write {
		return &write{method: http.MethodPost, path: streamPath(node, stream) + action, node: node, stream: stream, match: -1}
	}
	switch rapid.SampledFrom([]string{"put", "put", "put", "restart", "restart", "restart", "cancel", "stop", "start", "apply", "rollback"}).Draw(c.t, "verb") {
	case "put":
		state := rapid.SampledFrom([]hubv1.State{hubv1.StateRunning, hubv1.StateRunning, hubv1.StateRunning, hubv1.StateStopped, hubv1.StateAbsent}).Draw(c.t, "state")
		return o.put(node, stream, state, c.version())
	case "restart":
		return o.restart(node, stream)
	case "cancel":
		id := c.someIntent()
		if id == "" {
			return nil
		}
		return &write{method: http.MethodDelete, path: "/api/v1/operations/" + id, cancel: id, match: -1}
	case "stop":
		p := post("/stop")
		p.state, p.existing = hubv1.StateStopped, true
		return p
	case "start":
		p := post("/start")
		p.state, p.existing = hubv1.StateRunning, true
		return p
	case "apply":
		p := post("/config/apply")
		p.version = c.version()
		p.body = map[string]string{"config_version": p.version}
		return p
	default:
		p := post("/config/rollback")
		p.rollback = true
		return p
	}
}

// version draws a config version, favoring healthy ones.
func (c *driver) version() string {
	if rapid.IntRange(0, 1).Draw(c.t, "healthy") == 0 {
		return rapid.SampledFrom(c.operator.healthyVersions).Draw(c.t, "version")
	}
	return rapid.SampledFrom(c.operator.versions()).Draw(c.t, "version")
}

// someIntent draws an intent, usually one that can still be canceled.
func (c *driver) someIntent() string {
	var ids []string
	any := rapid.IntRange(0, 4).Draw(c.t, "any") == 0
	c.hub.view(func(r store.Reader) error {
		all, _, err := hub.Operations.List(r, store.Query{})
		for _, o := range all {
			if any || !o.Status.Ended() {
				ids = append(ids, o.Name)
			}
		}
		return err
	})
	if len(ids) == 0 {
		return ""
	}
	return rapid.SampledFrom(ids).Draw(c.t, "intent")
}
