package bench

import (
	"bytes"
	"fmt"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/proctest"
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
			res, err := s.api().Try(http.MethodGet, fmt.Sprintf("/api/v1/tenants/t-%d", tenants), nil)
			if err != nil {
				return err, false
			}
			return string(res.Body), bytes.Contains(res.Body, []byte(`"Applied"`))
		})
		<-time.After(20 * time.Second) // Each status write triggers one more, debounced reconcile.
		// Two minutes include one of the Go runtime's periodic garbage collections.
		b.ReportMetric(s.cpuPercent(2*time.Minute), "idle-cpu-%")
	}
}

// BenchmarkIdleMachines measures the server's CPU use at rest, as a percentage of one core, with 30
// tenants of 3 control planes and 7 workers. It does not count the simulator or OpenTofu, which are
// separate processes. The baseline is the same server before the machines are registered.
func BenchmarkIdleMachines(b *testing.B) {
	const (
		tenants, controlPlanes, workers = 30, 3, 7

		tenant = `{"metadata":{"name":"t-%d"},"spec":{"kubernetesVersion":"1.35.0","talosVersion":"1.12.6"}}`
		group  = `{"metadata":{"labels":{"rezuscloud.io/role":%q}},"spec":{"count":%d,"providerClass":"metal"}}`
	)
	for b.Loop() {
		s := startServer(b)
		b.ReportMetric(s.cpuPercent(10*time.Second), "empty-cpu-%")
		for _, address := range proctest.StartSimulator(b, tenants*(controlPlanes+workers)).Addresses {
			s.post("/api/v1/machines", fmt.Appendf(nil, `{"spec":{"managementAddress":%q}}`, address), http.StatusCreated, nil)
		}
		for i := range tenants {
			groups := fmt.Sprintf("/api/v1/tenants/t-%d/node-groups", i)
			s.post("/api/v1/tenants", fmt.Appendf(nil, tenant, i), http.StatusCreated, nil)
			s.post(groups, fmt.Appendf(nil, group, "controlplane", controlPlanes), http.StatusCreated, nil)
			s.post(groups, fmt.Appendf(nil, group, "worker", workers), http.StatusCreated, nil)
		}
		for i := range tenants {
			s.untilReady(fmt.Sprintf("t-%d", i))
		}
		<-time.After(20 * time.Second)
		// Five minutes include a drift check of each tenant, and two full observations of each machine.
		b.ReportMetric(s.cpuPercent(5*time.Minute), "idle-cpu-%")
	}
}

func (s *server) untilReady(tenant string) {
	wait.Within(s.tb, 15*time.Minute, tenant+" is ready", func() (any, bool) {
		res, err := s.api().Try(http.MethodGet, "/api/v1/tenants/"+tenant, nil)
		if err != nil {
			return err, false
		}
		return string(res.Body), bytes.Contains(res.Body, []byte(`"type":"Ready","status":"True"`))
	})
}

// cpuPercent returns the percentage of one core that the server uses during the next period.
func (s *server) cpuPercent(period time.Duration) float64 {
	before := s.cpuTime()
	<-time.After(period)
	return 100 * (s.cpuTime() - before).Seconds() / period.Seconds()
}
