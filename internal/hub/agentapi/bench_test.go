package agentapi_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	protocol "freehold.dev/freehold/client/agent"
	"freehold.dev/freehold/internal/hub/agentapi"
	"freehold.dev/freehold/internal/hub/controller"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

const (
	fleetNodes   = 1000
	fleetStreams = 10
)

// fleet is a set of in-process agents that apply commands instantly.
type fleet struct {
	fx     *fixture
	agents []*agent
	acted  atomic.Int64
}

func newFleet(b *testing.B, nodes int) *fleet {
	b.Helper()
	fx := newFixture(b, func(c *agentapi.Config) { c.Now = time.Now })
	fx.ledger = ledger.New(ledger.Config{})
	fx.config.Ledger = fx.ledger
	fx.restart()
	f := &fleet{fx: fx, agents: make([]*agent, nodes)}
	// Share connections to keep TLS handshakes out of the measurement.
	shared := &http.Client{Transport: fx.server.Client().Transport}
	for i := range f.agents {
		a := fx.newAgent(fmt.Sprintf("node-%d", i))
		client, err := protocol.New(protocol.Options{Server: fx.url, HTTPClient: shared})
		if err != nil {
			b.Fatal(err)
		}
		a.client = client
		f.agents[i] = a
	}
	each(f.agents, func(a *agent) {
		a.mustEnroll(fx.register(a.name))
		a.report(true)
	})
	return f
}

// each calls f for every agent, with limited concurrency.
func each(agents []*agent, f func(*agent)) {
	var wg sync.WaitGroup
	slots := make(chan struct{}, 64)
	for _, a := range agents {
		slots <- struct{}{}
		wg.Go(func() {
			defer func() { <-slots }()
			f(a)
		})
	}
	wg.Wait()
}

// live polls and reports until ctx ends.
func (f *fleet) live(ctx context.Context, a *agent) error {
	for ctx.Err() == nil {
		out, err := a.client.Commands(ctx, 30*time.Second)
		if err != nil {
			return errors.Join(err, ctx.Err())
		}
		if len(out.Commands) == 0 {
			continue
		}
		r := a.next(false)
		for _, c := range out.Commands {
			r.Streams = append(r.Streams, agentv1.StreamReport{StreamID: c.StreamID, State: c.State, Generation: c.Generation, ConfigVersion: c.ConfigVersion})
			r.Attempts = append(r.Attempts, agentv1.AttemptReport{AttemptID: c.AttemptID, State: hubv1.AttemptSucceeded})
		}
		if _, err := a.client.Report(ctx, r); err != nil {
			return errors.Join(err, ctx.Err())
		}
		f.acted.Add(int64(len(r.Attempts)))
	}
	return nil
}

// BenchmarkConvergence measures changing every stream on every node until all converge.
func BenchmarkConvergence(b *testing.B) {
	f := newFleet(b, fleetNodes)
	fx := f.fx
	plane, err := controller.New(controller.Config{Store: fx.store, Ledger: fx.ledger, Presence: fx.presence, Logger: fx.config.Logger})
	if err != nil {
		b.Fatal(err)
	}
	manager := reconcile.New(fx.store, fx.config.Logger, nil)
	if err := plane.Add(manager); err != nil {
		b.Fatal(err)
	}
	ctx, stop := context.WithCancel(b.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	for _, run := range []func(context.Context) error{plane.Run, manager.Run} {
		wg.Go(func() {
			if err := run(ctx); err != nil {
				b.Error(err)
			}
		})
	}
	for _, a := range f.agents {
		wg.Go(func() {
			if err := f.live(ctx, a); err != nil && ctx.Err() == nil {
				b.Error(err)
			}
		})
	}
	wait.Within(b, 5*time.Minute, "all to poll", func() (int, bool) {
		n := fx.presence.Polls()
		return n, n == fleetNodes
	})
	version := fx.publish(content(1))
	b.ResetTimer()
	for range b.N {
		before, updates := f.acted.Load(), fx.store.updates.Load()
		start, cpu := time.Now(), cpuTime(b)
		each(f.agents, func(a *agent) {
			for s := range fleetStreams {
				if err := fx.store.Update(ctx, func(tx store.Tx) error {
					_, err := fx.ledger.Declare(tx, mutation(a.name, fmt.Sprintf("s-%d", s), hubv1.StateRunning, version))
					return err
				}); err != nil {
					b.Error(err)
				}
			}
		})
		wait.Within(b, 5*time.Minute, "all to report", func() (int64, bool) {
			n := f.acted.Load()
			return n, n >= before+fleetNodes*fleetStreams
		})
		took := time.Since(start)
		b.ReportMetric(fleetNodes*fleetStreams/took.Seconds(), "streams/s")
		b.ReportMetric((cpuTime(b)-cpu).Seconds()*1e6/(fleetNodes*fleetStreams), "cpu-us/stream")
		b.ReportMetric(float64(fx.store.updates.Load()-updates)/(fleetNodes*fleetStreams), "tx/stream")
		b.ReportMetric(float64(f.acted.Load()-before)/(fleetNodes*fleetStreams), "commands/stream")
		if !fx.convergedAll() {
			b.Error("an intent is still open after all streams were reported")
		}
	}
}

// cpuTime returns the combined CPU time of the agents and the hub.
func cpuTime(b *testing.B) time.Duration {
	b.Helper()
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// convergedAll reports whether no intent is open.
func (fx *fixture) convergedAll() bool {
	open := 0
	if err := fx.store.View(context.Background(), func(r store.Reader) error {
		l, err := r.List(openQuery())
		if err == nil {
			open = l.Total
		}
		return err
	}); err != nil {
		fx.t.Error(err)
	}
	return open == 0
}

// BenchmarkIdlePolls measures the client and server memory of an open poll.
func BenchmarkIdlePolls(b *testing.B) {
	f := newFleet(b, fleetNodes)
	for range b.N {
		ctx, stop := context.WithCancel(b.Context())
		before := inUse()
		var wg sync.WaitGroup
		for _, a := range f.agents {
			wg.Go(func() { _, _ = a.client.Commands(ctx, 30*time.Second) })
		}
		wait.Within(b, 5*time.Minute, "all to poll", func() (int, bool) {
			n := f.fx.presence.Polls()
			return n, n == fleetNodes
		})
		b.ReportMetric(float64(inUse()-before)/fleetNodes, "B/poll")
		stop()
		wg.Wait()
	}
}

func inUse() uint64 {
	runtime.GC()
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return m.HeapInuse + m.StackInuse
}

// BenchmarkHeartbeat measures a report without changes.
func BenchmarkHeartbeat(b *testing.B) {
	f := newFleet(b, 1)
	a := f.agents[0]
	streams := make([]agentv1.StreamReport, fleetStreams)
	for i := range streams {
		streams[i] = running(fmt.Sprintf("s-%d", i), 1, "cfg-1")
	}
	a.report(true, streams...)
	updates := f.fx.store.updates.Load()
	for b.Loop() {
		a.report(false)
	}
	if u := f.fx.store.updates.Load(); u != updates {
		b.Errorf("%d transactions", u-updates)
	}
}
