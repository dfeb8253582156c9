package presence

import (
	"fmt"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

// reporter sends the reports of node "n" on a manual clock.
type reporter struct {
	*Registry
	t    *testing.T
	now  time.Time
	boot int64
}

func newReporter(t *testing.T) *reporter {
	r := &reporter{t: t, now: time.Date(2026, 5, 28, 12, 0, 0, 0, time.UTC), boot: 1}
	r.Registry = New(func() time.Time { return r.now })
	return r
}

func (r *reporter) after(seconds int, streams ...agentv1.StreamReport) {
	r.now = r.now.Add(time.Duration(seconds) * time.Second)
	lock, err := r.LockReports(r.t.Context(), "n", "uid")
	if err != nil {
		r.t.Fatal(err)
	}
	defer lock.Close()
	lock.Accept(&agentv1.Report{BootSeq: r.boot, Streams: streams})
}

func running(output, restarts int64) agentv1.StreamReport {
	return agentv1.StreamReport{StreamID: "s", State: hubv1.StateRunning, Metrics: &hubv1.Metrics{OutputMessages: output, Restarts: restarts, MemoryBytes: 1 << 20}}
}

func TestHistory(t *testing.T) {
	r := newReporter(t)
	r.after(0, running(1000, 0)) // counted before the server started
	r.after(10, running(1100, 0))
	r.after(2, running(1110, 0)) // a burst of reports makes one period
	r.after(8, running(1300, 0))
	r.after(10, running(50, 1))  // restarted
	r.after(10, running(300, 2)) // restarted, and already past the old count
	r.after(10, agentv1.StreamReport{StreamID: "s", State: hubv1.StateFailed})
	r.after(10) // heartbeats do not list a failed stream
	r.after(10, running(400, 2))
	r.boot++
	r.after(10, running(500, 0)) // adopted by a new agent
	r.after(10, running(510, 0))
	r.after(100, running(9000, 0)) // the node was offline
	r.after(10, running(9020, 0))
	var got []string
	for _, p := range r.History("n", "s") {
		got = append(got, fmt.Sprintf("%vs %v/s %dMiB %v", p.Seconds, p.OutputPerSecond, p.MemoryBytes>>20, p.Failing))
	}
	want := []string{
		"10s 10/s 1MiB false", "10s 20/s 1MiB false", "10s 5/s 1MiB false", "10s 30/s 1MiB false",
		"10s 0/s 0MiB true", "10s 0/s 0MiB true", "10s 40/s 1MiB false", "10s 1/s 1MiB false", "10s 2/s 1MiB false",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("history (-want +got):\n%s", diff)
	}
}

func TestHistoryIsBounded(t *testing.T) {
	r := newReporter(t)
	for i := range int64(1000) {
		r.after(15, running(i, 0))
	}
	if got := r.History("n", "s"); len(got) != maxPeriods || !got[maxPeriods-1].Time.Equal(r.now) || cap(r.nodes["n"].streams["s"].history) > 2*maxPeriods {
		t.Errorf("got %d points, the last %+v", len(got), got[len(got)-1])
	}
	r.now = r.now.Add(time.Hour)
	if got := r.History("n", "s"); len(got) > 0 {
		t.Errorf("got %d points an hour after the last report", len(got))
	}
}

func TestStoppedStreamKeepsOnlyCounters(t *testing.T) {
	r := newReporter(t)
	r.after(0, running(10, 0))
	r.after(10, running(20, 0))
	r.after(10, agentv1.StreamReport{StreamID: "s", State: hubv1.StateStopped})
	if m, ok := r.Metrics("n", "s"); !ok || m.Counters.OutputMessages != 20 || m.Counters.MemoryBytes != 0 || !m.BeforeAt.IsZero() {
		t.Errorf("got %+v, %v", m, ok)
	}
}

func TestComponentsOfNodeAreBounded(t *testing.T) {
	r := newReporter(t)
	for i := range 200 {
		s := running(1, 0)
		s.StreamID, s.Metrics.Components = fmt.Sprint(i%100), make([]hubv1.ComponentHealth, 128)
		r.after(0, s)
	}
	total := 0
	for _, s := range r.Samples() {
		total += len(s.Metrics.Components)
	}
	if total != maxComponents {
		t.Errorf("kept %d components, want %d", total, maxComponents)
	}
}
