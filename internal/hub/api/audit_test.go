package api_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// audited waits for n audit entries that match query and formats them, oldest first.
func (fx *fixture) audited(query string, n int) []string {
	fx.t.Helper()
	return wait.Until(fx.t, fmt.Sprintf("%d audit entries of %s", n, query), func() (lines []string, ok bool) {
		a := fx.send("admin", "GET", "/audit?page_size=100&"+query, nil).Want(200)
		items, _ := a.Field("items").([]any)
		for _, item := range items {
			o := item.(object)
			if o["action"] == "login" { // from the fixture
				continue
			}
			if o["address"] != "127.0.0.1" || o["time"] == "" || o["correlation_id"] == "" {
				fx.t.Fatalf("%v", o)
			}
			code, _ := o["code"].(string)
			lines = append(lines, fmt.Sprint(o["principal"], " ", o["action"], " ", o["resource"], " ", o["outcome"], " ", code))
		}
		slices.Reverse(lines)
		return lines, len(lines) >= n
	})
}

func TestMutationsAreAudited(t *testing.T) {
	fx := newFixture(t)
	cfg := fx.post("/config-versions", object{"engine": "process", "content": "x"}).Want(201).Text("config_version")
	fx.post("/nodes", object{"node_id": "node-a"}).Want(201)
	id := fx.run("node-a", "orders", cfg).Text("intent_id")
	fx.put(orders+"/desired-state", object{"state": "running"}, "If-Match", `"generation-1"`, "Idempotency-Key", "k", "X-Correlation-ID", "c-1").Want(202)
	fx.put(orders+"/desired-state", object{"state": "running"}, "If-Match", `"generation-1"`, "Idempotency-Key", "k").Want(202) // a replay is not audited
	fx.post(orders+"/actions/restart", nil).Want(202)
	fx.delete("/operations/"+id).WantHubError(409, "operation_terminal")
	fx.delete("/nodes/node-a").Want(202)
	accepted := []string{
		"edit-user publish-config-version config-version/cfg-1 accepted ",
		"edit-user register-node node/node-a accepted ",
		"edit-user set-desired-state stream/node-a/orders accepted ",
		"edit-user set-desired-state stream/node-a/orders accepted ",
		"edit-user restart-stream stream/node-a/orders accepted ",
		"edit-user delete-node node/node-a accepted ",
	}
	if diff := cmp.Diff(accepted, fx.audited("outcome=accepted", len(accepted))); diff != "" {
		t.Error(diff)
	}
	a := fx.send("admin", "GET", "/audit?correlation_id=c-1", nil).Want(200)
	if a.Field("total") != 1.0 {
		t.Fatalf("%s", a.Body)
	}
	detail := apitest.Field(a.Field("items").([]any)[0], "detail").(object)
	if detail["generation"] != 2.0 || detail["unconditional"] != nil || detail["state"] != "running" {
		t.Errorf("detail %v", detail)
	}
	first := fx.send("admin", "GET", "/audit?action=set-desired-state&page=2&page_size=1", nil).Want(200)
	if d := apitest.Field(first.Field("items").([]any)[0], "detail").(object); d["unconditional"] != true || d["intent_id"] != id {
		t.Errorf("a write without a precondition: %v", d)
	}
}

func TestRejectedMutationsAreAudited(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	path := orders + "/desired-state"
	fx.send("", "PUT", path, object{"state": "running"}).WantHubError(401, "unauthorized")
	fx.send("view", "PUT", path, object{"state": "running"}).WantHubError(403, "forbidden")
	fx.put(path, "{").WantHubError(400, "bad_request")
	fx.put(path, object{"state": "x"}).WantHubError(422, "validation_failed")
	fx.put(path, object{"state": "stopped"}, "If-Match", `"generation-4"`).WantHubError(412, "generation_conflict")
	fx.delete("/operations/intent-1-1").WantHubError(404, "not_found")
	fx.post("/nodes", object{"node_id": "node-a"}).WantHubError(409, "conflict")
	fx.post("/config-versions", object{"engine": "process", "content": "bad"}).WantHubError(422, "validation_failed")
	fx.delete("/nodes/node-a?force=true").WantHubError(403, "forbidden")
	fx.post("/config-versions/validate", object{}).WantHubError(422, "validation_failed") // not a mutation
	fx.get("/nodes/none").WantHubError(404, "not_found")                                  // not a mutation
	fx.post(orders+"/start", nil).WantHubError(404, "not_found")
	fx.post("/nodes/node-a/config/rollback", nil).WantHubError(404, "not_found")
	want := []string{
		" set-desired-state stream/node-a/orders rejected unauthorized",
		"view-user set-desired-state stream/node-a/orders rejected forbidden",
		"edit-user set-desired-state stream/node-a/orders rejected bad_request",
		"edit-user set-desired-state stream/node-a/orders rejected validation_failed",
		"edit-user set-desired-state stream/node-a/orders rejected generation_conflict",
		"edit-user cancel-operation operation/intent-1-1 rejected not_found",
		"edit-user register-node node rejected conflict",
		"edit-user publish-config-version config-version rejected validation_failed",
		"edit-user delete-node node/node-a rejected forbidden",
		"edit-user start-stream stream/node-a/orders rejected not_found",
		"edit-user roll-back-node-config stream/node-a/__configuration__ rejected not_found",
	}
	if diff := cmp.Diff(want, fx.audited("outcome=rejected", len(want))); diff != "" {
		t.Error(diff)
	}
}

func TestAuditAccessAndFilters(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	for role, status := range map[string]int{"view": 403, "edit": 403, "admin": 200} {
		if a := fx.send(roleOf(role), "GET", "/audit", nil); a.Status != status {
			t.Errorf("%s: %d", role, a.Status)
		}
	}
	if a := fx.send("", "GET", "/audit", nil); a.Status != 401 {
		t.Errorf("%d", a.Status)
	}
	for _, query := range []string{"outcome=x", "since=yesterday", "until=x", "page=0", "page_size=0"} {
		if a := fx.send("admin", "GET", "/audit?"+query, nil); a.Status != 400 {
			t.Errorf("%s: %d %s", query, a.Status, a.Body)
		}
	}
	for query, n := range map[string]float64{
		"principal=edit-user": 1, "principal=other": 0, "resource=node": 1, "resource=node/node-a": 1, "resource=node/node": 0, "action=register-node": 1,
		"since=2026-05-01T12:00:00Z": 1, "since=2026-05-01T12:00:01Z": 0, "until=2026-05-01T12:00:00Z": 0, "page_size=1000": 1,
	} {
		if !strings.Contains(query, "resource=") {
			query += "&resource=node"
		}
		if got := fx.send("admin", "GET", "/audit?"+query, nil).Want(200).Field("total"); got != n {
			t.Errorf("%s: %v entries", query, got)
		}
	}
}
