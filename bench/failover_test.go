package bench

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/lease"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

// BenchmarkFailover kills the leader of two replicas while it accepts writes, and measures the time
// until the other serves an operation that needs a leader. Baseline: the lease's 10 seconds.
func BenchmarkFailover(b *testing.B) {
	b.Setenv("FREEHOLD_ROOT_KEY", base64.StdEncoding.EncodeToString(make([]byte, 32)))
	for b.Loop() {
		args := []string{"--peer-listen", "127.0.0.1:0", "--database-url", "postgres://freehold@" + services.DurablePostgres(b).Address + "/postgres"}
		leader, follower := startServer(b, args...), startServer(b, args...)
		succeeds := func(s *server, method, path, body string) bool {
			res, err := s.api().TryOpen(b.Context(), method, "/api/v1/nodes"+path, body)
			return err == nil && res.Body.Close() == nil && res.StatusCode/100 == 2
		}
		time.AfterFunc(span, leader.Kill)
		acknowledged := 0
		for succeeds(leader, http.MethodPost, "", fmt.Sprintf(`{"node_id":"n-%d"}`, acknowledged)) {
			acknowledged++
		}
		killed := time.Now()
		wait.Until(b, "a new leader", func() (int, bool) { return acknowledged, succeeds(follower, http.MethodGet, "/n-0", "") })
		took, lost := time.Since(killed), 0
		for i := range acknowledged {
			if !succeeds(follower, http.MethodGet, fmt.Sprint("/n-", i), "") {
				lost++
			}
		}
		b.ReportMetric(took.Seconds(), "failover-s")
		b.ReportMetric(took.Seconds()/lease.Duration.Seconds(), "x-lease")
		b.ReportMetric(float64(acknowledged), "writes")
		b.ReportMetric(float64(lost), "lost-writes")
	}
}
