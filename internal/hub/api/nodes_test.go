package api_test

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
)

func TestRegisterNode(t *testing.T) {
	fx := newFixture(t)
	a := fx.post("/nodes", object{"node_id": "node-a", "labels": object{"site": "north"}, "enrollment_ttl_seconds": 60}).Want(201)
	if a.Header.Get("Location") != "/api/v1/nodes/node-a" || a.Text("enrollment_token") == "" || a.Text("token_expires_at") != "2026-05-01T12:01:00Z" {
		t.Errorf("%s %v", a.Body, a.Header)
	}
	n := fx.get("/nodes/node-a").Want(200)
	want := object{"node_id": "node-a", "state": "pending", "labels": object{"site": "north"}, "capabilities": []any{}, "conditions": []any{}, "streams": object{}, "deleting": false}
	got := n.Object()
	for _, k := range []string{"since", "created_at"} {
		if got[k] == nil {
			t.Errorf("no %s", k)
		}
		delete(got, k)
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}
	fx.post("/nodes", object{"node_id": "node-a"}).WantHubError(409, "conflict")
	again := fx.post("/nodes/node-a/enrollment", object{"enrollment_ttl_seconds": 5}).Want(201)
	if again.Text("enrollment_token") == a.Text("enrollment_token") || again.Text("token_expires_at") != "2026-05-01T12:00:05Z" {
		t.Errorf("%s", again.Body)
	}
	if b := fx.post("/nodes/node-a/enrollment", nil).Want(201); b.Text("token_expires_at") != "2026-05-01T12:15:00Z" {
		t.Errorf("%s", b.Body)
	}
	fx.post("/nodes/none/enrollment", nil).WantHubError(404, "not_found")
	fx.get("/nodes/none").WantHubError(404, "not_found")
	fx.delete("/nodes/none").WantHubError(404, "not_found")
	for body, fields := range map[string][]string{
		`{}`: {"node_id"}, `{"node_id":"a/b"}`: {"node_id"}, `{"node_id":".a"}`: {"node_id"}, `{"node_id":"__a"}`: {"node_id"},
		`{"node_id":"x","enrollment_ttl_seconds":-1}`:     {"enrollment_ttl_seconds"},
		`{"node_id":"x","enrollment_ttl_seconds":604801}`: {"enrollment_ttl_seconds"},
		`{"node_id":"x","labels":{"a b":"c"}}`:            {"labels[a b]"},
	} {
		fx.post("/nodes", body).WantHubError(422, "validation_failed", fields...)
	}
	fx.post("/nodes", `{"id":"x"}`).WantHubError(400, "bad_request", "id")
	fx.post("/nodes/node-a/enrollment", object{"enrollment_ttl_seconds": 604801}).WantHubError(422, "validation_failed", "enrollment_ttl_seconds")
}

func TestListNodes(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-b")
	fx.node("node-a")
	cfg := fx.config("command: one")
	fx.run("node-a", "one", cfg)
	fx.run("node-a", "two", cfg)
	fx.converge("node-a")
	fx.run("node-a", "two", cfg)
	fx.live.reported["node-a"] = time.Date(2026, 5, 1, 12, 3, 4, 0, time.FixedZone("x", 3600))
	a := fx.get("/nodes").Want(200)
	if diff := cmp.Diff([]string{"node-a", "node-b"}, a.Column("node_id")); diff != "" || a.Field("total") != 2.0 || a.Field("page") != 1.0 || a.Field("page_size") != 50.0 {
		t.Errorf("%s %s", diff, a.Body)
	}
	n := a.Field("items").([]any)[0].(object)
	if diff := cmp.Diff(object{"in_sync": 1.0, "pending": 1.0}, n["streams"]); diff != "" {
		t.Error(diff)
	}
	if n["state"] != "online" || n["agent_version"] != "1.0" || n["last_report_at"] != "2026-05-01T11:03:04Z" || apitest.Field(n, "labels.arch") != "amd64" {
		t.Errorf("%v", n)
	}
	if diff := cmp.Diff([]string{"node-b"}, fx.get("/nodes?page=2&page_size=1").Column("node_id")); diff != "" {
		t.Error(diff)
	}
}

func TestDeleteNodeStopsStreams(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	fx.run("node-a", "orders", cfg)
	fx.converge("node-a")
	a := fx.delete("/nodes/node-a").Want(202)
	if diff := cmp.Diff(object{"node_id": "node-a", "deleted": false}, a.Object()); diff != "" {
		t.Error(diff)
	}
	if n := fx.get("/nodes/node-a").Want(200); n.Field("deleting") != true {
		t.Errorf("%s", n.Body)
	}
	if s := fx.get(orders); s.Text("desired.state") != "absent" {
		t.Errorf("%s", s.Body)
	}
	fx.put(orders+"/desired-state", object{"state": "running", "config_version": cfg}).WantHubError(409, "node_deleting")
	fx.post(orders+"/actions/restart", nil).WantHubError(409, "node_deleting")
	fx.post(orders+"/start", nil).WantHubError(409, "node_deleting")
	fx.post("/nodes/node-a/enrollment", nil).WantHubError(409, "node_deleting")
	fx.delete("/nodes/node-a").Want(202)
	fx.converge("node-a")
	fx.update(func(tx store.Tx) error { _, err := fx.ledger.FinalizeNode(tx, "node-a"); return err })
	fx.get("/nodes/node-a").WantHubError(404, "not_found")
	fx.get(orders).WantHubError(404, "not_found")
}

func TestNodeCountsExcludeRemovedStreams(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	fx.run("node-a", "orders", cfg)
	fx.run("node-a", "bills", cfg)
	own := fx.post("/config-versions", object{"engine": "node", "content": "labels: {}"}).Want(201).Text("config_version")
	fx.post("/nodes/node-a/config/apply", object{"config_version": own}).Want(202)
	counts := func(want object) {
		t.Helper()
		if diff := cmp.Diff(any(want), fx.get("/nodes/node-a").Want(200).Field("streams")); diff != "" {
			t.Error(diff)
		}
	}
	counts(object{"pending": 2.0})
	fx.converge("node-a")
	counts(object{"in_sync": 2.0})
	fx.put(orders+"/desired-state", object{"state": "absent"}).Want(202)
	counts(object{"in_sync": 1.0, "pending": 1.0}) // it is not gone yet
	fx.converge("node-a")
	counts(object{"in_sync": 1.0})
	fx.run("node-a", "orders", cfg)
	fx.converge("node-a")
	counts(object{"in_sync": 2.0})
}

func TestDeleteIdleNode(t *testing.T) {
	fx := newFixture(t)
	fx.post("/nodes", object{"node_id": "new"}).Want(201)
	fx.run("new", "orders", fx.config("command: one"))
	fx.node("idle")
	for _, node := range []string{"new", "idle"} {
		if a := fx.delete("/nodes/" + node).Want(202); a.Field("deleted") != true {
			t.Errorf("%s", a.Body)
		}
		fx.get("/nodes/"+node).WantHubError(404, "not_found")
	}
}

func TestForceDeleteNodeRequiresAdmin(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	fx.run("node-a", "orders", fx.config("command: one"))
	fx.converge("node-a")
	fx.delete("/nodes/node-a?force=true").WantHubError(403, "forbidden")
	fx.get("/nodes/node-a").Want(200)
	fx.delete("/nodes/node-a?force=perhaps").WantHubError(400, "bad_request", "force")
	if a := fx.send("admin", "DELETE", "/nodes/node-a?force=true", nil).Want(202); a.Field("deleted") != true {
		t.Errorf("%s", a.Body)
	}
	fx.get("/nodes/node-a").WantHubError(404, "not_found")
}

func TestGetUndeclaredStream(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	fx.report("node-a", &agentv1.Report{Full: true, Streams: []agentv1.StreamReport{{StreamID: "stray", State: hubv1.StateRunning, Generation: 7, ConfigVersion: "cfg-9"}}})
	a := fx.get("/nodes/node-a/streams/stray").Want(200)
	if a.Field("desired") != nil || a.Text("convergence") != "unknown" || a.Text("convergence_reason") != "no_desired_state" || a.Header.Get("ETag") != `"generation-0"` {
		t.Errorf("%s %v", a.Body, a.Header)
	}
	fx.post("/nodes/node-a/streams/stray/stop", nil).WantHubError(404, "not_found")
	b := fx.put("/nodes/node-a/streams/stray/desired-state", object{"state": "absent"}, "If-Match", `"generation-0"`).Want(202)
	if b.Field("generation") != 8.0 {
		t.Errorf("%s", b.Body)
	}
}
