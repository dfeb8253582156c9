package api_test

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/danielgtaylor/huma/v2"

	"freehold.dev/freehold/internal/hub/api"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
)

// operations returns the method, path and role of each Hub route in the OpenAPI document.
func (fx *fixture) operations() (out [][3]string) {
	for path, item := range fx.rest.OpenAPI().Paths {
		for method, op := range map[string]*huma.Operation{"GET": item.Get, "PUT": item.Put, "POST": item.Post, "PATCH": item.Patch, "DELETE": item.Delete} {
			if op != nil && path != "/api/v1/audit" {
				access, _ := op.Extensions["x-access"].(string)
				out = append(out, [3]string{method, path, access})
			}
		}
	}
	return out
}

func TestRouteRoles(t *testing.T) {
	fx := newFixture(t)
	rank := map[string]int{"view": 1, "edit": 2, "admin": 3}
	all := fx.operations()
	if len(all) != 38 {
		t.Errorf("%d operations", len(all))
	}
	for _, op := range all {
		method, path, access := op[0], op[1], op[2]
		reads := method == "GET" || strings.HasSuffix(path, "/validate")
		forViewers := reads && !strings.Contains(path, "/dead-letters")
		if (access == "view") != forViewers || access == "admin" {
			t.Errorf("%s %s needs %s", method, path, access)
		}
		path = strings.NewReplacer("{node_id}", "none", "{stream_id}", "none", "{intent_id}", "none", "{config_version}", "none").Replace(path)
		fx.send("", method, path, nil).WantHubError(401, "unauthorized")
		fx.send("", method, path, nil, "Authorization", "Bearer nonsense").WantHubError(401, "unauthorized")
		for role := range rank {
			a := fx.send(identity.Role(role), method, path, nil)
			if rank[role] < rank[access] {
				a.WantHubError(403, "forbidden")
			} else if a.Status == 401 || a.Status == 403 {
				t.Errorf("%s %s as %s: %d", method, path, role, a.Status)
			}
		}
	}
}

func TestUnknownRouteErrorFormat(t *testing.T) {
	fx := newFixture(t)
	for _, path := range []string{
		"/nodes/a/b", "/nodes/a/streams/b/c", "/nodes/", "/streams/", "/streams/x", "/operations/a/b", "/config-versions/a/b", "/nodes//x", "/nodes/a/../b",
	} {
		fx.get(path).WantHubError(404, "not_found")
	}
	a := fx.send("edit", "PUT", "/nodes/a", nil).WantHubError(405, "method_not_allowed")
	if got := a.Header.Get("Allow"); got != "DELETE, GET, HEAD, OPTIONS, PATCH" {
		t.Errorf("Allow %q", got)
	}
	fx.send("edit", "DELETE", "/streams/events", nil).WantHubError(405, "method_not_allowed")
}

func TestCorrelationID(t *testing.T) {
	fx := newFixture(t)
	for _, id := range []string{"request-123", "A.b_c-9", strings.Repeat("x", 128)} {
		if got := fx.send("view", "GET", "/nodes", nil, "X-Correlation-ID", id).Want(200).Header.Get("X-Correlation-ID"); got != id {
			t.Errorf("%q was replaced by %q", id, got)
		}
		if a := fx.send("view", "GET", "/nodes/none", nil, "X-Correlation-ID", id).WantHubError(404, "not_found"); a.Text("correlation_id") != id {
			t.Errorf("%s", a.Body)
		}
	}
	seen := map[string]bool{}
	for _, id := range []string{"", "a b", `a"b`, "a/b", "é", "<script>", strings.Repeat("x", 129)} {
		a := fx.send("view", "GET", "/nodes/none", nil, "X-Correlation-ID", id).WantHubError(404, "not_found")
		got := a.Text("correlation_id")
		if got == id || len(got) != 32 || seen[got] {
			t.Errorf("%q was replaced by %q", id, got)
		}
		seen[got] = true
	}
}

func TestUnavailableStore(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	fx.run("node-a", "orders", cfg)
	for _, cause := range []error{store.ErrFull, store.ErrClosed} {
		fx.store.update.Store(&cause)
		key := []string{"Idempotency-Key", "k-" + cause.Error()}
		fx.put(orders+"/desired-state", object{"state": "stopped"}, key...).WantHubError(503, "repository_unavailable")
		fx.post("/nodes", object{"node_id": "node-b"}).WantHubError(503, "repository_unavailable")
		fx.post("/config-versions", object{"engine": "process", "content": "x"}).WantHubError(503, "repository_unavailable")
		fx.delete("/nodes/node-a").WantHubError(503, "repository_unavailable")
		fx.delete("/operations/intent-1-1").WantHubError(503, "repository_unavailable")
		fx.get(orders).Want(200)
		fx.store.update.Store(nil)
		fx.put(orders+"/desired-state", object{"state": "stopped"}, key...).Want(202)
	}
	if g := fx.get(orders).Field("desired.generation"); g != 3.0 {
		t.Errorf("generation %v", g)
	}
	closed := store.ErrClosed
	fx.store.view.Store(&closed)
	for _, path := range []string{"/nodes", "/nodes/node-a", orders, "/operations", "/config-versions", "/config-versions/cfg-1", "/streams", "/streams/events"} {
		fx.get(path).WantHubError(503, "repository_unavailable")
	}
}

func TestInternalErrorsAreHidden(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	fault := errors.New("disk error: secret=hunter2")
	fx.store.update.Store(&fault)
	fx.store.view.Store(&fault)
	for _, a := range []*apitest.Response{fx.put(orders+"/desired-state", object{"state": "stopped"}), fx.get(orders)} {
		if a.WantHubError(500, "internal"); strings.Contains(string(a.Body), "hunter2") {
			t.Errorf("%s", a.Body)
		}
	}
}

func TestMutationRateLimit(t *testing.T) {
	fx := newFixture(t, func(c *api.Config) { c.Limit = api.Limit{Burst: 3, PerSecond: 0.5} })
	for range 3 {
		fx.post("/nodes", object{}).WantHubError(422, "validation_failed", "node_id")
	}
	a := fx.post("/nodes", object{}).WantHubError(429, "rate_limited")
	if got := a.Header.Get("Retry-After"); got != "2" {
		t.Errorf("Retry-After %q", got)
	}
	fx.get("/nodes").Want(200)
	fx.send("admin", "POST", "/nodes", object{}).WantHubError(422, "validation_failed")
	fx.clock.Advance(2 * time.Second)
	fx.post("/nodes", object{"node_id": "a"}).Want(201)
	fx.post("/nodes", object{"node_id": "b"}).WantHubError(429, "rate_limited")
	fx.post("/config-versions/validate", object{"engine": "process", "content": "x"}).Want(200)
}

func TestContentTypeIsChecked(t *testing.T) {
	fx := newFixture(t)
	fx.As("edit").Do("POST", "/api/v1/nodes", `{"node_id":"a"}`, "Content-Type", "text/plain").Want(400)
}
