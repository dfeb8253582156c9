//go:build integration

package test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/wait"
)

// TestCanaryIsComparedWithItsPredecessor rolls out versions whose connectors all work, without a soak.
func TestCanaryIsComparedWithItsPredecessor(t *testing.T) {
	t.Parallel()
	pipeline := func(interval, mapping string) string {
		return fmt.Sprintf(`{input: {generate: {interval: %s, mapping: 'root = {"n": counter(), "card": "4111"}'}},
  pipeline: {processors: [{mapping: '%s'}]}, output: {file: {path: /dev/null}}}`, interval, mapping)
	}
	const (
		path   = "/api/v1/rollouts/orders"
		mask   = `root.card = this.card.slice(2)`
		faulty = `root.card = if this.n % 20 == 0 { this.crad.slice(2) } else { "" }`
	)
	p := startServer(t, t.TempDir())
	r := startProxy(t, p)
	p.join(t, r, "a")
	p.join(t, r, "b")
	until := func(field, value string) object {
		t.Helper()
		return wait.Within(t, 2*time.Minute, field+" "+value, func() (object, bool) {
			got := p.want(http.StatusOK, "GET", path, "")
			return got, got.num("status.observedGeneration") == got.num("metadata.generation") && got.str(field) == value
		})
	}
	set := func(field string, value any) {
		t.Helper()
		p.change(t, path, func(spec map[string]any) { spec[field] = value })
	}
	spec := object{"config": pipeline("20ms", mask), "soakSeconds": 0}
	p.want(http.StatusCreated, "POST", "/api/v1/rollouts", object{"metadata": object{"name": "orders"}, "spec": spec}.json())
	until("status.message", "cfg-1 runs on 2 of 2 nodes")

	set("restarts", 1)
	until("status.phase", "completed")
	p.untilInSync(t, "b", "orders", 2)

	set("config", pipeline("20ms", faulty))
	if got := until("status.phase", "rolledBack"); got.str("status.failure.reason") != "errors_increased" || !strings.Contains(got.str("status.message"), "crad") {
		t.Errorf("rollout = %s", got.json())
	}
	p.untilInSync(t, "a", "orders", 4)
	p.untilInSync(t, "b", "orders", 2)

	set("analysis", object{"maxWaitSeconds": 4})
	set("config", pipeline("2s", mask))
	canary := until("status.halt.reason", "throughput_dropped").str("status.halt.node")
	reverted := map[string]int{"a": 6, "b": 4}[canary]
	if got := p.untilInSync(t, canary, "orders", reverted); got.str("observed.config_version") != "cfg-1" {
		t.Errorf("canary = %s", got.json())
	}
	set("accepts", 1)
	until("status.phase", "completed")
}
