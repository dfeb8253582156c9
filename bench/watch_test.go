package bench

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/apitest"
)

// BenchmarkHTTPFanOut measures 1,000 HTTPS watchers of one kind: delivery rate, idle memory and the
// effect on write latency. Baseline: the same writes without watchers.
func BenchmarkHTTPFanOut(b *testing.B) {
	const sequential, burst, concurrency = 200, 800, 16
	for b.Loop() {
		s := startServer(b)
		var machines [concurrency]string
		for i := range machines {
			machines[i] = s.machine(i)
		}
		var n atomic.Int64
		touch := func() { s.touch(machines[0], n.Add(1)) }
		for range 20 {
			touch()
		}
		alone := seconds(func() { repeat(sequential, touch) })

		resident := s.residentMiB()
		ctx, cancel := context.WithCancel(b.Context())
		var events atomic.Int64
		var watching sync.WaitGroup
		// reach ends timed sections, so it polls at a fixed rate: the backoff of wait.Until would be measured.
		reach := func(count int64) {
			for events.Load() < count && b.Context().Err() == nil && !b.Failed() {
				select {
				case <-time.After(time.Millisecond):
				case <-b.Context().Done():
				}
			}
		}
		for i := range int64(watchers) {
			watching.Go(func() { s.watch(ctx, "/api/v1/machines/events?watch=true", &events) })
			reach((i + 1 - concurrency) * concurrency) // limit concurrent TLS handshakes
		}
		reach(watchers * concurrency)
		idle := s.residentMiB() - resident

		watched := seconds(func() { repeat(sequential, touch) })
		reach(watchers * (concurrency + sequential))
		seen := events.Load()
		before := s.cpuTime()
		took := seconds(func() {
			var writing sync.WaitGroup
			for _, id := range machines {
				writing.Go(func() { repeat(burst/concurrency, func() { s.touch(id, n.Add(1)) }) })
			}
			writing.Wait()
			reach(seen + watchers*burst)
		})
		deliveries := float64(events.Load() - seen)
		b.ReportMetric(deliveries/took, "deliveries/s")
		b.ReportMetric(float64((s.cpuTime()-before).Nanoseconds())/deliveries, "cpu-ns/delivery")
		b.ReportMetric(idle*1024/watchers, "KiB/watcher")
		b.ReportMetric(watched/sequential*1000, "ms/write")
		b.ReportMetric(watched/alone, "x-unwatched-write")
		cancel()
		watching.Wait()
	}
}

func seconds(f func()) float64 {
	start := time.Now()
	f()
	return time.Since(start).Seconds()
}

func repeat(n int, f func()) {
	for range n {
		f()
	}
}

// machine registers an unreachable machine and returns its name.
func (s *server) machine(i int) string {
	var m struct{ Metadata struct{ Name string } }
	s.post("/api/v1/machines", fmt.Appendf(nil, `{"spec":{"managementAddress":"127.0.1.%d:1"}}`, i), http.StatusCreated, &m)
	return m.Metadata.Name
}

// touch changes a machine.
func (s *server) touch(id string, n int64) {
	body, err := json.Marshal(map[string]any{"metadata": map[string]any{"annotations": map[string]string{"n": fmt.Sprint(n)}}})
	if err != nil {
		s.tb.Error(err)
		return
	}
	res, err := s.api().TryOpen(context.Background(), http.MethodPatch, "/api/v1/machines/"+id, body, "Content-Type", apitest.MergePatch)
	if err != nil {
		s.tb.Error(err)
		return
	}
	defer res.Body.Close()
	if text, err := io.ReadAll(res.Body); err != nil || res.StatusCode != http.StatusOK {
		s.tb.Errorf("PATCH: %s %v %s", res.Status, err, text)
	}
}

// watch counts events until ctx is done.
func (s *server) watch(ctx context.Context, path string, events *atomic.Int64) {
	transport := s.client.Transport.(*http.Transport).Clone()
	transport.ReadBufferSize = 16 << 10
	defer transport.CloseIdleConnections()
	api := s.api()
	api.HTTP = &http.Client{Transport: transport}
	res, err := api.TryOpen(ctx, http.MethodGet, path, nil)
	if err != nil {
		s.tb.Error(err)
		return
	}
	defer res.Body.Close()
	for buf := make([]byte, 16<<10); ; {
		n, err := res.Body.Read(buf)
		if n > len("\n") { // a lone newline is a heartbeat
			events.Add(int64(bytes.Count(buf[:n], []byte("\n"))))
		}
		if err != nil {
			if ctx.Err() == nil {
				s.tb.Errorf("a watch ended: %v", err)
			}
			return
		}
	}
}
