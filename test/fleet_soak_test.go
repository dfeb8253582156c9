//go:build integration && soak

//soak:part stream-scenarios

package test

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/test/fleet"
)

// fleetTimeout limits a whole fleet test.
const fleetTimeout = 8 * time.Minute

// fleetFixture is a server with simulated agents. It records the accepted mutations.
type fleetFixture struct {
	t         *testing.T
	ctx       context.Context
	nodes     int
	streams   int
	server    *fleet.Server
	operators []client.Hub
	*fleet.Fleet

	mu       sync.Mutex
	accepted []hubv1.StreamAccepted
}

// startFleet starts nodes with ten streams each.
func startFleet(t *testing.T, nodes int) *fleetFixture {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), fleetTimeout)
	t.Cleanup(cancel)
	c := &fleetFixture{t: t, ctx: ctx, nodes: nodes, streams: 10}
	c.server = fleet.StartServer(t)
	c.operators = c.server.Operators(ctx, 4)
	c.Fleet = fleet.New(t, c.server, c.operators, fleet.Options{Nodes: c.nodes, Start: 50 * time.Millisecond, Heartbeat: 3 * time.Second})
	return c
}

func (c *fleetFixture) publish(name string) (version string) {
	c.t.Helper()
	err := c.retry(func() error {
		published, err := c.operators[0].PublishConfig(c.ctx, hubv1.ConfigContent{
			Engine: hubv1.EngineProcess, Content: "command: sleep\nargs: [\"" + name + "\"]\n",
		}, client.MutationOptions{IdempotencyKey: "publish-" + name})
		if err == nil {
			version = published.ConfigVersion
		}
		return err
	})
	if err != nil {
		c.t.Fatal(err)
	}
	return version
}

// retry repeats a request while the server is unreachable.
func (c *fleetFixture) retry(request func() error) error {
	for {
		err := request()
		if err == nil || !client.IsConnect(err) {
			return err
		}
		select {
		case <-time.After(20 * time.Millisecond):
		case <-c.ctx.Done():
			return err
		}
	}
}

// mutateAll applies change to every stream, retrying with the same idempotency key.
func (c *fleetFixture) mutateAll(round string, change func(h client.Hub, node, stream string, i int, o client.MutationOptions) (*hubv1.StreamAccepted, error)) error {
	return fleet.Each(c.nodes*c.streams, 32, func(n int) error {
		i, name := n%c.nodes, fmt.Sprint("stream-", n/c.nodes)
		o := client.MutationOptions{IdempotencyKey: fmt.Sprint(round, "-", n)}
		return c.retry(func() error {
			got, err := change(c.operators[i%len(c.operators)], fleet.Name(i), name, n, o)
			if err == nil {
				c.record(i, got)
			}
			return err
		})
	})
}

func (c *fleetFixture) record(i int, a *hubv1.StreamAccepted) {
	c.Want(i, a.StreamID, a.Generation)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.accepted = append(c.accepted, *a)
}

func (c *fleetFixture) run(config string) func(client.Hub, string, string, int, client.MutationOptions) (*hubv1.StreamAccepted, error) {
	return func(h client.Hub, node, stream string, _ int, o client.MutationOptions) (*hubv1.StreamAccepted, error) {
		return h.SetDesiredState(c.ctx, node, stream, hubv1.DesiredState{State: hubv1.StateRunning, ConfigVersion: config}, o)
	}
}

// runAll runs a config version on every stream and waits for convergence.
func (c *fleetFixture) runAll(round, config string) {
	c.t.Helper()
	if err := c.mutateAll(round, c.run(config)); err != nil {
		c.t.Fatal(err)
	}
	c.converge()
}

func (c *fleetFixture) converge() {
	c.t.Helper()
	wait.Until(c.t, "all streams converge", func() (string, bool) {
		return fmt.Sprintf("%d behind; faults: %v", c.Behind(), c.Faults()), c.Behind() <= 0
	})
}

// verify checks that every stream is in sync and every accepted operation has finished.
func (c *fleetFixture) verify() {
	c.t.Helper()
	for _, f := range c.Faults() {
		c.t.Error(f)
	}
	err := fleet.Each(c.nodes, 16, func(i int) error {
		var all []hubv1.Stream
		err := c.retry(func() (err error) {
			all, err = c.operators[0].Streams(c.ctx, fleet.Name(i))
			return err
		})
		if err == nil && len(all) != c.streams {
			err = fmt.Errorf("%s has %d streams", fleet.Name(i), len(all))
		}
		for _, s := range all {
			if s.Convergence != hubv1.ConvergenceInSync {
				c.t.Errorf("%s/%s is %s: %s", s.NodeID, s.StreamID, s.Convergence, s.ConvergenceReason)
			}
		}
		return err
	})
	if err != nil {
		c.t.Error(err)
	}
	newest := map[string]int64{}
	for _, a := range c.accepted {
		key := a.NodeID + "/" + a.StreamID
		newest[key] = max(newest[key], a.Generation)
	}
	err = fleet.Each(len(c.accepted), 16, func(n int) error {
		a := c.accepted[n]
		var op *hubv1.Operation
		err := c.retry(func() (err error) {
			op, err = c.operators[n%len(c.operators)].Operation(c.ctx, a.IntentID)
			return err
		})
		switch {
		case err != nil:
			return fmt.Errorf("%s of %s/%s is lost: %w", a.IntentID, a.NodeID, a.StreamID, err)
		case op.State == hubv1.IntentConverged:
		case op.State == hubv1.IntentSuperseded && a.Generation < newest[a.NodeID+"/"+a.StreamID]:
		default:
			c.t.Errorf("%s of %s/%s is %s", a.IntentID, a.NodeID, a.StreamID, op.State)
		}
		return nil
	})
	if err != nil {
		c.t.Error(err)
	}
}

// Every stream converges after a bulk change, and an idle fleet causes no writes.
func TestFleetConverges(t *testing.T) {
	t.Parallel()
	testFleetConverges(t, 60)
}

func testFleetConverges(t *testing.T, nodes int) {
	c := startFleet(t, nodes)
	c.runAll("first", c.publish("1000"))
	c.runAll("second", c.publish("1001"))
	c.verify()

	c.Traffic.Reset()
	quiet := func() bool {
		before, beats := c.server.Footprint(), c.Traffic.Total("reports")
		wait.Until(t, "two heartbeats of every node", func() (string, bool) {
			if got := c.Traffic.Total("reports") - beats; got < 3*c.nodes {
				return fmt.Sprint(got, " reports"), false
			}
			return "", true
		})
		return c.server.Footprint() == before
	}
	// Earlier writes may still be checkpointed during the first interval.
	if quiet() {
		return
	}
	if !quiet() {
		t.Errorf("heartbeats of %d idle nodes cause writes", c.nodes)
	}
}

func testFleetServerKill(t *testing.T, nodes int) {
	c := startFleet(t, nodes)
	first, second := c.publish("1000"), c.publish("1001")
	c.runAll("first", first)

	done := make(chan error, 1)
	go func() {
		apply := c.run(second)
		done <- c.mutateAll("second", func(h client.Hub, node, stream string, n int, o client.MutationOptions) (*hubv1.StreamAccepted, error) {
			if n%2 == 0 {
				return h.RestartStream(c.ctx, node, stream, "", o)
			}
			return apply(h, node, stream, n, o)
		})
	}()
	total := c.nodes * c.streams
	wait.Until(t, "half of the changes accepted", func() (string, bool) {
		c.mu.Lock()
		defer c.mu.Unlock()
		if done := len(c.accepted) - total; done < total/2 {
			return fmt.Sprint(done), false
		}
		return "", true
	})
	c.server.Kill()
	c.Traffic.Reset()
	c.server.Start()
	back := time.Now()
	if err := <-done; err != nil {
		t.Fatal(err)
	}
	c.converge()
	c.assertBoundedTraffic(time.Since(back))
	c.verify()
	c.restartsRanOnce()
}

// assertBoundedTraffic limits the requests since the restart to a poll, an acknowledgment and a
// result per change, plus a few per node and the periodic ones.
func (c *fleetFixture) assertBoundedTraffic(since time.Duration) {
	c.t.Helper()
	total := c.nodes * c.streams
	polls, reports, sessions := c.Traffic.Total("commands"), c.Traffic.Total("reports"), c.Traffic.Total("session")
	c.t.Logf("%d nodes are in sync %v after the restart: %d polls, %d reports, %d sessions, %d requests in the busiest second",
		c.nodes, since, polls, reports, sessions, c.Traffic.Peak())
	if limit := total + c.nodes*(10+int(since/(20*time.Second))); polls > limit {
		c.t.Errorf("%d nodes polled %d times after the restart, want at most %d", c.nodes, polls, limit)
	}
	if limit := 2*total + c.nodes*(10+int(since/(2*time.Second))); reports > limit {
		c.t.Errorf("%d nodes reported %d times after the restart, want at most %d", c.nodes, reports, limit)
	}
	if sessions > c.nodes {
		c.t.Errorf("%d nodes opened %d sessions, although theirs were valid", c.nodes, sessions)
	}
}

func (c *fleetFixture) restartsRanOnce() {
	c.t.Helper()
	index := map[string]int{}
	for i := range c.nodes {
		index[fleet.Name(i)] = i
	}
	restarts, again := 0, 0
	for _, a := range c.accepted {
		if a.ActionID == "" {
			continue
		}
		restarts++
		runs, repeats := c.Runs(index[a.NodeID], a.StreamID, a.ActionID)
		again += repeats
		if runs != 1 {
			c.t.Errorf("restart %s of %s/%s ran %d times", a.ActionID, a.NodeID, a.StreamID, runs)
		}
	}
	if restarts < c.nodes*c.streams/2 {
		c.t.Errorf("only %d restarts were requested", restarts)
	}
	c.t.Logf("%d restarts, %d redelivered", restarts, again)
}
