//go:build integration && soak

//soak:part stream-scenarios

package test

import (
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/wait"
)

// TestRolloutStopsAtCanary rolls out a pipeline whose sink is unreachable. The second time, the
// server is killed while the canary runs it, and again when the rollback has begun.
func TestRolloutStopsAtCanary(t *testing.T) {
	t.Parallel()
	var mu sync.Mutex
	received := map[string]int{}
	sink := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		mu.Lock()
		defer mu.Unlock()
		received[string(body)]++
	}))
	t.Cleanup(sink.Close)
	pipeline := func(url string) object {
		return object{"config": fmt.Sprintf(`{input: {generate: {interval: 100ms, mapping: 'root = "${NODE}"'}}, output: {http_client: {url: %q}}}`, url)}
	}

	p := startServer(t, t.TempDir())
	r := startProxy(t, p)
	nodes := []string{"a", "b", "c"}
	for _, name := range nodes {
		p.join(t, r, name)
		variables := p.publish(t, "node", "variables: {NODE: "+name+"}")
		p.want(http.StatusAccepted, "POST", "/api/v1/nodes/"+name+"/config/apply", object{"config_version": variables}.json())
		p.untilInSync(t, name, "__configuration__", 1)
	}
	const path = "/api/v1/rollouts/orders"
	until := func(what string, ok func(object) bool) object {
		t.Helper()
		return wait.Within(t, 2*time.Minute, what, func() (object, bool) {
			got := p.want(http.StatusOK, "GET", path, "")
			return got, got.num("status.observedGeneration") == got.num("metadata.generation") && ok(got)
		})
	}
	crash := func() {
		p.crash(t)
		r.setTarget(t, p)
	}
	spec := pipeline(sink.URL)
	spec["engine"], spec["soakSeconds"], spec["maxUnavailable"] = "bento", 0, 2
	p.want(http.StatusCreated, "POST", "/api/v1/rollouts", object{"metadata": object{"name": "orders"}, "spec": spec}.json())
	good := until("the first version", func(o object) bool { return o.num("status.nodes.updated") == len(nodes) }).str("spec.configVersion")

	rolledBack := func(canaryGeneration int) {
		t.Helper()
		got := until("the rollback", func(o object) bool { return o.str("status.phase") == "rolledBack" })
		if got.str("status.failure.node") != "a" || !strings.Contains(got.str("status.message"), "connection refused") {
			t.Errorf("status = %s", got.json())
		}
		for name, generation := range map[string]int{"a": canaryGeneration, "b": 1, "c": 1} {
			if s := p.untilInSync(t, name, "orders", generation); s.str("observed.config_version") != good {
				t.Errorf("stream on %s = %s", name, s.json())
			}
		}
		mu.Lock()
		clear(received)
		mu.Unlock()
		wait.Until(t, "messages from every node", func() (map[string]int, bool) {
			mu.Lock()
			defer mu.Unlock()
			return maps.Clone(received), received["a"] > 0 && received["b"] > 0 && received["c"] > 0
		})
	}
	p.change(t, path, func(spec map[string]any) { maps.Copy(spec, pipeline("http://127.0.0.1:1")) })
	rolledBack(3)

	p.change(t, path, func(spec map[string]any) { spec["retries"] = 1 })
	wait.Until(t, "the canary's update", func() (object, bool) {
		s := p.want(http.StatusOK, "GET", streamPath("a", "orders"), "")
		return s, s.num("observed.generation") >= 4
	})
	crash()
	until("the failure", func(o object) bool { return o.at("status.failure") != nil })
	crash()
	rolledBack(5)
}
