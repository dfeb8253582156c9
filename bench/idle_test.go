package bench

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/wait"
)

// BenchmarkIdleTenants measures the server's CPU use at rest, as a percentage of one core, with
// 20,000 tenants that have no machines. One in a hundred has a node group that is waiting for some.
// The baseline is the same server before the tenants are created.
func BenchmarkIdleTenants(b *testing.B) {
	const (
		tenants = 20_000
		tenant  = `{"metadata":{"name":"t-%d"},"spec":{"kubernetesVersion":"1.35.0","talosVersion":"1.12.6"}}`
		group   = `{"metadata":{"name":"cp","labels":{"rezuscloud.io/role":"controlplane"}},"spec":{"count":1,"providerClass":"metal"}}`
	)
	for b.Loop() {
		s := startServer(b)
		b.ReportMetric(s.cpuPercent(10*time.Second), "empty-cpu-%")
		var next atomic.Int64
		for next.Load() < tenants && !b.Failed() {
			drive(writers, func() {
				i := next.Add(1)
				if i > tenants {
					<-time.After(span)
					return
				}
				s.post("/api/v1/tenants", fmt.Appendf(nil, tenant, i), http.StatusCreated, nil)
				if i%100 == 0 {
					s.post(fmt.Sprintf("/api/v1/tenants/t-%d/node-groups", i), []byte(group), http.StatusCreated, nil)
				}
			})
		}
		wait.Within(b, 5*time.Minute, "the last tenant is reconciled", func() (any, bool) {
			res, err := s.do(b.Context(), http.MethodGet, fmt.Sprintf("/api/v1/tenants/t-%d", tenants), "", nil, s.client)
			if err != nil {
				return err, false
			}
			defer res.Body.Close()
			data, _ := io.ReadAll(res.Body)
			return string(data), bytes.Contains(data, []byte(`"Applied"`))
		})
		<-time.After(20 * time.Second) // Each status write triggers one more, debounced reconcile.
		// Two minutes include one of the Go runtime's periodic garbage collections.
		b.ReportMetric(s.cpuPercent(2*time.Minute), "idle-cpu-%")
	}
}

// cpuPercent returns the percentage of one core that the server uses during the next period.
func (s *server) cpuPercent(period time.Duration) float64 {
	before := s.cpuTime()
	<-time.After(period)
	return 100 * (s.cpuTime() - before).Seconds() / period.Seconds()
}
