package bench

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// BenchmarkStreamFailover kills the agent of a stream's only replica, and measures the time until the
// stream delivers a message on another node. Baseline: the lease's 45 seconds.
func BenchmarkStreamFailover(b *testing.B) {
	for b.Loop() {
		s, dir := startServer(b), b.TempDir()
		join := func(node string) *proctest.Process {
			var enrollment hubv1.NodeEnrollment
			s.post("/api/v1/nodes", fmt.Appendf(nil, `{"node_id":%q}`, node), http.StatusCreated, &enrollment)
			data := b.TempDir()
			proctest.Run(b, proctest.Command(b, "freehold-agent", "enroll", "--data", data,
				"--server", s.url, "--fingerprint", s.ReadyField("fingerprint"), "--node", node, "--token", enrollment.EnrollmentToken))
			b.Cleanup(func() { proctest.Run(b, proctest.Command(b, "freehold-agent", "stop-streams", "--data", data)) })
			return proctest.Start(b, proctest.Command(b, "freehold-agent", "run", "--data", data))
		}
		first := join("a")
		config := fmt.Sprintf(`{input: {generate: {mapping: root = 1}}, output: {file: {path: "%s/${FREEHOLD_NODE}"}}}`, dir)
		const rollout = `{"metadata":{"name":"orders"},"spec":{"replicas":1,"soakSeconds":0,"config":%q}}`
		s.post("/api/v1/rollouts", fmt.Appendf(nil, rollout, config), http.StatusCreated, new(hubv1.Rollout))
		wait.Within(b, time.Minute, "the rollout", func() (string, bool) {
			body := string(s.api().Do(http.MethodGet, "/api/v1/rollouts/orders", "").Body)
			return body, strings.Contains(body, `"phase":"completed"`)
		})
		join("b")
		first.Kill()
		killed := time.Now()
		wait.Within(b, 3*time.Minute, "a message from node b", func() (os.FileInfo, bool) {
			info, err := os.Stat(filepath.Join(dir, "b"))
			return info, err == nil
		})
		took := time.Since(killed)
		b.ReportMetric(took.Seconds(), "failover-s")
		b.ReportMetric(took.Seconds()/agentv1.LeaseDuration.Seconds(), "x-lease")
	}
}
