// Package hub benchmarks the server binary with 1,000 simulated agents on the same machine.
package hub

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"runtime/debug"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/test/fleet"
)

var nodes = flag.Int("nodes", 1000, "the number of simulated nodes")

const (
	streams = 10
	// writers is the number of concurrent operator requests.
	writers = 64
	// rounds is the number of latency samples.
	rounds  = 100
	timeout = 10 * time.Minute
	// heartbeat is shorter than the real agent's, to keep the idle phase short.
	heartbeat = 4 * time.Second
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(400) // reduces the load generator's CPU use; the server is unaffected
	if err := setUpAndRun(m); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func setUpAndRun(m *testing.M) error {
	if os.Getenv("FREEHOLD_TOFU") == "" { // required by the server
		out, err := exec.Command("../../tools/need.sh", "tofu").Output()
		if err != nil {
			return fmt.Errorf("find tofu: %w", err)
		}
		if err := os.Setenv("FREEHOLD_TOFU", strings.TrimSpace(string(out))); err != nil {
			return err
		}
	}
	return proctest.RunTests(m, "freehold")
}

type fixture struct {
	b         *testing.B
	ctx       context.Context
	server    *fleet.Server
	operators []client.Hub
	fleet     *fleet.Fleet
	configs   []string
}

func newFixture(b *testing.B, o fleet.Options) *fixture {
	b.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	b.Cleanup(cancel)
	fx := &fixture{b: b, ctx: ctx, server: fleet.StartServer(b)}
	// Mutations are rate limited per user.
	fx.operators = fx.server.Operators(ctx, 4)
	b.ReportMetric(fx.server.ResidentMiB(), "idle-MiB")
	fx.fleet = fleet.New(b, fx.server, fx.operators, o)
	for i := range 2 {
		content := hubv1.ConfigContent{Engine: hubv1.EngineProcess, Content: fmt.Sprintf("command: sleep\nargs: [\"%d\"]\n", 1000+i)}
		published, err := fx.operators[0].PublishConfig(ctx, content, client.MutationOptions{})
		if err != nil {
			b.Fatal(err)
		}
		fx.configs = append(fx.configs, published.ConfigVersion)
	}
	return fx
}

func streamName(i int) string { return fmt.Sprintf("stream-%d", i) }

// put declares one stream to run a config version.
func (fx *fixture) put(node, stream int, config string) error {
	got, err := fx.operators[node%len(fx.operators)].SetDesiredState(fx.ctx, fleet.Name(node), streamName(stream),
		hubv1.DesiredState{State: hubv1.StateRunning, ConfigVersion: config}, client.MutationOptions{})
	if err == nil {
		fx.fleet.Want(node, streamName(stream), got.Generation)
	}
	return err
}

// putAll updates every stream, round-robin across the nodes.
func (fx *fixture) putAll(config string) {
	fx.b.Helper()
	if err := fleet.Each(*nodes*streams, writers, func(i int) error { return fx.put(i%*nodes, i / *nodes, config) }); err != nil {
		fx.b.Fatal(err)
	}
}

func (fx *fixture) converge() {
	fx.b.Helper()
	if err := fx.fleet.Await(fx.ctx, 0); err != nil {
		fx.b.Fatal(err, fx.fleet.Faults())
	}
}

// verify asks the server whether all streams are in sync.
func (fx *fixture) verify() {
	fx.b.Helper()
	if faults := fx.fleet.Faults(); len(faults) > 0 {
		fx.b.Error(faults)
	}
	var inSync atomic.Int64
	err := fleet.Each(*nodes, writers, func(i int) error {
		all, err := fx.operators[0].Streams(fx.ctx, fleet.Name(i))
		for _, s := range all {
			if s.Convergence == hubv1.ConvergenceInSync {
				inSync.Add(1)
			}
		}
		return err
	})
	if err != nil || int(inSync.Load()) != *nodes*streams {
		fx.b.Errorf("%d streams are in sync, want %d: %v", inSync.Load(), *nodes*streams, err)
	}
}

// phase is the wall time and server CPU time of one benchmark phase.
type phase struct {
	wall   time.Duration
	server time.Duration
}

func (fx *fixture) measure(do func()) phase {
	cpu, began := fx.server.CPU(), time.Now()
	do()
	return phase{wall: time.Since(began), server: fx.server.CPU() - cpu}
}

func (p phase) report(b *testing.B, name string) {
	b.ReportMetric(float64(*nodes*streams)/p.wall.Seconds(), name+"/s")
	b.ReportMetric(float64(p.server.Microseconds())/float64(*nodes*streams), name+"-server-cpu-µs")
}

// BenchmarkFleet changes 10,000 streams on 1,000 connected nodes. It measures these phases:
//   - writes: the writes alone, as the baseline.
//   - converged: from the first write until all streams are in sync.
//   - dispatched: convergence of writes that were made while polling was paused.
//   - acknowledged: the same with a 20 ms engine startup, which adds a report per command.
func BenchmarkFleet(b *testing.B) {
	for b.Loop() {
		fx := newFixture(b, fleet.Options{Nodes: *nodes, Heartbeat: heartbeat})
		fx.putAll(fx.configs[0])
		fx.converge()
		fx.verify()
		fx.idle()
		fx.fleet.SetHeartbeat(agentv1.HeartbeatInterval)
		b.ReportMetric(fx.server.ResidentMiB(), "fleet-MiB")

		converged := fx.measure(func() {
			fx.putAll(fx.configs[1])
			fx.converge()
		})
		fx.fleet.Hold()
		writes := fx.measure(func() { fx.putAll(fx.configs[0]) })
		dispatched := fx.measure(fx.release)
		fx.fleet.SetStart(20 * time.Millisecond)
		fx.fleet.Hold()
		fx.putAll(fx.configs[1])
		acknowledged := fx.measure(fx.release)
		fx.verify()

		writes.report(b, "writes")
		converged.report(b, "converged")
		dispatched.report(b, "dispatched")
		acknowledged.report(b, "acknowledged")
		b.ReportMetric(float64(writes.wall)/float64(converged.wall), "x-writes")
		b.ReportMetric(fx.server.ResidentMiB(), "loaded-MiB")
		b.ReportMetric(0, "ns/op")
		fx.stop()
	}
}

func (fx *fixture) release() {
	fx.fleet.Release()
	fx.converge()
}

// stop frees the machine for the next iteration.
func (fx *fixture) stop() {
	fx.fleet.Stop()
	fx.server.Kill()
}

// idle measures the disk writes during three heartbeats, which should be zero.
func (fx *fixture) idle() {
	fx.fleet.Traffic.Reset()
	files, written := fx.server.Footprint(), fx.server.WrittenKiB()
	over := time.NewTimer(3*heartbeat + heartbeat/2)
	defer over.Stop()
	<-over.C
	fx.b.ReportMetric(fx.server.WrittenKiB()-written, "idle-written-KiB")
	changed := 0.0
	if fx.server.Footprint() != files {
		changed = 1
	}
	fx.b.ReportMetric(changed, "idle-store-changed")
	fx.b.ReportMetric(float64(fx.fleet.Traffic.Total("reports"))/float64(*nodes), "idle-heartbeats/node")
}

// BenchmarkRestart kills and restarts the server halfway through 10,000 changes, half of them
// restarts. It measures recovery time and request load against a run without the crash.
func BenchmarkRestart(b *testing.B) {
	for b.Loop() {
		fx := newFixture(b, fleet.Options{Nodes: *nodes, Start: 20 * time.Millisecond})
		fx.putAll(fx.configs[0])
		fx.converge()
		began := time.Now()
		fx.changeAll("undisturbed", nil)
		fx.converge()
		base := time.Since(began)

		var accepted atomic.Int64
		half, done := make(chan struct{}), make(chan struct{})
		began = time.Now()
		go func() {
			defer close(done)
			fx.changeAll("disturbed", func() {
				if accepted.Add(1) == int64(*nodes*streams/2) {
					close(half)
				}
			})
		}()
		<-half
		fx.server.Kill()
		fx.fleet.Traffic.Reset()
		killed := time.Now()
		fx.server.Start()
		ready := time.Since(killed)
		<-done
		fx.converge()
		b.ReportMetric(ready.Seconds(), "ready-s")
		b.ReportMetric(time.Since(killed).Seconds(), "in_sync-s")
		b.ReportMetric(time.Since(began).Seconds()/base.Seconds(), "x-undisturbed")
		b.ReportMetric(float64(fx.fleet.Traffic.Peak()), "peak-requests/s")
		b.ReportMetric(float64(fx.fleet.Traffic.Total(""))/float64(*nodes), "requests/node")
		b.ReportMetric(fx.server.ResidentMiB(), "returned-MiB")
		fx.verify()
		b.ReportMetric(0, "ns/op")
		fx.stop()
	}
}

// changeAll restarts half of the streams and reconfigures the rest, retrying while the server is
// down.
func (fx *fixture) changeAll(round string, accepted func()) {
	err := fleet.Each(*nodes*streams, writers, func(n int) error {
		i, name := n%*nodes, streamName(n / *nodes)
		h, o := fx.operators[i%len(fx.operators)], client.MutationOptions{IdempotencyKey: fmt.Sprint(round, n)}
		for {
			var got *hubv1.StreamAccepted
			var err error
			if n%2 == 0 {
				got, err = h.RestartStream(fx.ctx, fleet.Name(i), name, "", o)
			} else {
				got, err = h.SetDesiredState(fx.ctx, fleet.Name(i), name, hubv1.DesiredState{State: hubv1.StateRunning, ConfigVersion: fx.configs[1]}, o)
			}
			if err == nil {
				fx.fleet.Want(i, name, got.Generation)
				if accepted != nil {
					accepted()
				}
				return nil
			}
			if !client.IsConnect(err) {
				return err
			}
			select {
			case <-time.After(20 * time.Millisecond):
			case <-fx.ctx.Done():
				return err
			}
		}
	})
	if err != nil {
		fx.b.Error(err)
	}
}

// BenchmarkLatency measures the time from a write to its in_sync event, with an engine that starts
// instantly. The baseline is the write alone.
func BenchmarkLatency(b *testing.B) {
	for b.Loop() {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		fx := &fixture{b: b, ctx: ctx, server: fleet.StartServer(b)}
		fx.operators = fx.server.Operators(ctx, 1)
		fx.fleet = fleet.New(b, fx.server, fx.operators, fleet.Options{Nodes: 1})
		published, err := fx.operators[0].PublishConfig(ctx, hubv1.ConfigContent{Engine: hubv1.EngineProcess, Content: "command: sleep\nargs: [\"1000\"]\n"}, client.MutationOptions{})
		if err != nil {
			b.Fatal(err)
		}
		fx.configs = []string{published.ConfigVersion}
		events := fx.watch(fleet.Name(0))
		var puts, syncs []time.Duration
		for range rounds {
			put, sync := fx.round(events)
			puts, syncs = append(puts, put), append(syncs, sync)
		}
		put, sync := median(puts), median(syncs)
		b.ReportMetric(ms(put), "write-ms")
		b.ReportMetric(ms(sync), "in_sync-p50-ms")
		b.ReportMetric(ms(syncs[len(syncs)*99/100]), "in_sync-p99-ms")
		b.ReportMetric(float64(sync)/float64(put), "x-write")
		b.ReportMetric(0, "ns/op")
		fx.stop()
		cancel()
	}
}

// watch follows the streams of a node.
func (fx *fixture) watch(node string) <-chan hubv1.Stream {
	out := make(chan hubv1.Stream, 1000)
	go func() {
		defer close(out)
		for e, err := range fx.operators[0].Watch(fx.ctx, client.StreamWatch{Node: node}) {
			if err != nil {
				return
			}
			if e.Type != meta.Bookmark {
				out <- e.Object
			}
		}
	}()
	return out
}

// round writes once and waits until the stream is in sync.
func (fx *fixture) round(events <-chan hubv1.Stream) (put, sync time.Duration) {
	began := time.Now()
	got, err := fx.operators[0].SetDesiredState(fx.ctx, fleet.Name(0), streamName(0),
		hubv1.DesiredState{State: hubv1.StateRunning, ConfigVersion: fx.configs[0]}, client.MutationOptions{})
	if err != nil {
		fx.b.Fatal(err)
	}
	put = time.Since(began)
	for s := range events {
		if s.Desired != nil && s.Desired.Generation == got.Generation && s.Convergence == hubv1.ConvergenceInSync {
			return put, time.Since(began)
		}
	}
	fx.b.Fatal("the watch has ended")
	return 0, 0
}

func median(d []time.Duration) time.Duration {
	slices.Sort(d)
	return d[len(d)/2]
}

func ms(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }
