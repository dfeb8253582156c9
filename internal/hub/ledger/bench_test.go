package ledger

import (
	"fmt"
	"sync"
	"syscall"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// BenchmarkConverge measures convergence of 100 nodes with 10 streams each. Each node takes ten
// write transactions, one poll and one report.
func BenchmarkConverge(b *testing.B) {
	fx := newFixture(b)
	const nodes, streams = 100, 10
	fx.ledger = New(Config{})
	agents := make([]*agent, nodes)
	for i := range agents {
		agents[i] = fx.online(fmt.Sprintf("node-%d", i))
	}
	configs := []string{fx.publish(hubv1.EngineProcess, "command: a"), fx.publish(hubv1.EngineProcess, "command: b")}
	round := 0
	converge := func(a *agent) {
		for s := range streams {
			m := Mutation{
				Node: a.id, Resource: fmt.Sprintf("stream-%d", s), State: hubv1.StateRunning, ConfigVersion: configs[round%2],
				Principal: "ann", CorrelationID: fmt.Sprintf("c-%d-%d", round, s),
			}
			if _, err := fx.tryDeclare(m); err != nil {
				b.Error(err)
			}
		}
		commands, _ := a.poll()
		a.seq++
		r := &agentv1.Report{BootID: a.boot.ID, BootSeq: a.boot.Seq, ReportSeq: a.seq}
		for _, c := range commands {
			r.Streams = append(r.Streams, agentv1.StreamReport{StreamID: c.StreamID, State: c.State, Generation: c.Generation, ConfigVersion: c.ConfigVersion})
			r.Attempts = append(r.Attempts, agentv1.AttemptReport{AttemptID: c.AttemptID, State: hubv1.AttemptSucceeded})
		}
		if _, err := a.send(r); err != nil {
			b.Error(err)
		}
	}
	each := func(do func(*agent)) {
		var all sync.WaitGroup
		for _, a := range agents {
			all.Go(func() { do(a) })
		}
		all.Wait()
	}
	each(converge)
	b.ResetTimer()
	done, cpu := 0, cpuTime(b)
	for b.Loop() {
		round++
		each(converge)
		done += nodes * streams
	}
	b.ReportMetric(float64(done)/b.Elapsed().Seconds(), "streams/s")
	b.ReportMetric(float64((cpuTime(b)-cpu).Microseconds())/float64(done), "cpu-µs/stream")
	b.StopTimer()
	if s := fx.stream("node-7", "stream-3"); s.Status.Convergence.State != hubv1.ConvergenceInSync || s.Spec.Generation() != int64(round+1) {
		b.Fatalf("stream %+v %+v", s.Spec, s.Status)
	}
}

// cpuTime returns the process's CPU time, which depends less on machine load than wall time does.
func cpuTime(b *testing.B) time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// BenchmarkHeartbeat measures a full report without changes.
func BenchmarkHeartbeat(b *testing.B) {
	fx := newFixture(b)
	a := fx.online("n")
	for s := range 10 {
		fx.declare("n", fmt.Sprintf("stream-%d", s), hubv1.StateRunning)
	}
	a.work()
	r := a.report(true)
	for b.Loop() {
		fx.view(func(reader store.Reader) error {
			out, err := fx.ledger.PreviewReport(reader, "n", r)
			if out.Changed {
				b.Fatal("heartbeat counted as a change")
			}
			return err
		})
	}
}
