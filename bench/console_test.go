package bench

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"
	"testing"
	"time"
)

// get returns how long a GET request takes.
func (s *server) get(path string) time.Duration {
	start := time.Now()
	res, err := s.api().TryOpen(context.Background(), http.MethodGet, path, nil)
	if err != nil {
		s.tb.Fatal(err)
	}
	defer res.Body.Close()
	if _, err := io.Copy(io.Discard, res.Body); err != nil || res.StatusCode != http.StatusOK {
		s.tb.Fatalf("GET %s: %s %v", path, res.Status, err)
	}
	return time.Since(start)
}

// BenchmarkConsoleList measures the requests of the console's list page with 10,000 tenants, each
// after a write. The first request also builds the index. Baseline: a page of the tenants route.
func BenchmarkConsoleList(b *testing.B) {
	for b.Loop() {
		s := startServer(b)
		n := 0
		create := func() {
			n++
			s.post("/api/v1/tenants", fmt.Appendf(nil, `{"metadata":{"name":"t-%05d"},"spec":{"kubernetesVersion":"1.35.0"}}`, n), http.StatusCreated, nil)
		}
		for range 10_000 {
			create()
		}
		median := func(path string) float64 {
			var samples []time.Duration
			for range 31 {
				create()
				samples = append(samples, s.get(path))
			}
			slices.Sort(samples)
			return samples[len(samples)/2].Seconds() * 1000
		}
		const table = "/api/v1/summaries?kind=Tenant&table=true"
		b.ReportMetric(s.get(table).Seconds()*1000, "first-ms")
		page := median(table + "&offset=9950")
		b.ReportMetric(page, "page-ms")
		b.ReportMetric(median(table+"&q=t-0&sort=health"), "search-ms")
		b.ReportMetric(page/median("/api/v1/tenants?offset=9950"), "page/baseline")
	}
}
