package api_test

import (
	"encoding/json"
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/testkit/apitest"
)

const orders = "/nodes/node-a/streams/orders"

func TestSetDesiredState(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	for range 3 {
		fx.run("node-a", "orders", cfg)
	}
	a := fx.put(orders+"/desired-state", object{"state": "running", "config_version": cfg},
		"If-Match", `"generation-3"`, "Idempotency-Key", "orders-desired-4", "X-Correlation-ID", "request-123").Want(202)
	id := a.Text("intent_id")
	if !regexp.MustCompile(`^intent-4-\d+$`).MatchString(id) {
		t.Errorf("intent id %q", id)
	}
	want := object{
		"operation_id": id, "intent_id": id, "node_id": "node-a", "stream_id": "orders", "generation": 4.0,
		"desired_state": "running", "config_version": cfg, "convergence": "pending",
	}
	if diff := cmp.Diff(want, a.Object()); diff != "" {
		t.Error(diff)
	}
	for name, value := range map[string]string{
		"Location": "/api/v1/operations/" + id, "Etag": `"generation-4"`, "X-Correlation-Id": "request-123", "Idempotency-Replayed": "",
		"Content-Type": "application/json",
	} {
		if got := a.Header.Get(name); got != value {
			t.Errorf("%s: %q, want %q", name, got, value)
		}
	}
	op := fx.get(a.Header.Get("Location")).Want(200)
	if op.Text("correlation_id") != "request-123" || op.Text("principal") != "edit-user" || op.Text("state") != "accepted" || op.Text("operation") != "set_state" {
		t.Errorf("operation %s", op.Body)
	}
}

func TestGetStream(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	accepted := fx.run("node-a", "orders", cfg)
	views := func() (desired, observed any, convergence string) {
		t.Helper()
		a := fx.get(orders).Want(200)
		if a.Header.Get("ETag") != `"generation-1"` {
			t.Errorf("ETag %q", a.Header.Get("ETag"))
		}
		if a.Text("node_id") != "node-a" || a.Text("stream_id") != "orders" || a.Text("intent_id") != accepted.Text("intent_id") || a.Text("convergence_since") == "" {
			t.Errorf("%s", a.Body)
		}
		return a.Field("desired"), a.Field("observed"), a.Text("convergence")
	}
	want := object{
		"state": "running", "generation": 1.0, "config_version": cfg,
		"config_digest": fx.get("/api/v1/config-versions/" + cfg).Want(200).Text("digest"),
	}
	desired, observed, convergence := views()
	if diff := cmp.Diff(any(want), desired); diff != "" || observed != nil || convergence != "pending" {
		t.Errorf("declared: %s observed %v, %s", diff, observed, convergence)
	}
	fx.poll("node-a")
	if _, _, convergence := views(); convergence != "applying" {
		t.Errorf("dispatched: %s", convergence)
	}
	fx.report("node-a", &agentv1.Report{Streams: []agentv1.StreamReport{{
		StreamID: "orders", State: hubv1.StateRunning, Generation: 1, ConfigVersion: cfg, ConfigDigest: want["config_digest"].(string),
	}}})
	desired, observed, convergence = views()
	o, _ := observed.(object)
	delete(o, "reported_at")
	if diff := cmp.Diff(any(want), any(o)); diff != "" || convergence != "in_sync" {
		t.Errorf("reported: %s, %s, %v", diff, convergence, desired)
	}
}

func TestStreamPreconditions(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	body := object{"state": "running", "config_version": cfg}
	path := orders + "/desired-state"
	fx.put(path, body, "If-Match", `"generation-1"`).WantHubError(412, "generation_conflict")
	fx.put(path, body, "If-Match", `*`).WantHubError(412, "generation_conflict")
	fx.put(path, body, "If-Match", `"generation-0"`).Want(202)
	fx.put(path, body, "If-Match", `"generation-0"`).WantHubError(412, "generation_conflict")
	fx.put(path, body, "If-None-Match", `*`).WantHubError(412, "generation_conflict")
	fx.put("/nodes/node-a/streams/other/desired-state", body, "If-None-Match", `*`).Want(202)
	fx.put(path, body, "If-Match", `"generation-1"`).Want(202)
	fx.put(path, body, "If-Match", `"generation-9", "generation-2"`).Want(202)
	fx.put(path, body, "If-Match", `"generation-9"`, "If-Match", `"generation-3"`).Want(202)
	fx.put(path, body, "If-Match", `*`).Want(202)
	fx.put(path, body).Want(202)

	a := fx.put(path, body, "If-Match", `"generation-3"`).WantHubError(412, "generation_conflict")
	want := object{"expected_generation": 3.0, "current_generation": 6.0, "resource": object{"node_id": "node-a", "stream_id": "orders"}}
	if diff := cmp.Diff(any(want), a.Field("details")); diff != "" {
		t.Error(diff)
	}
	if got := a.Text("message"); got != "Expected generation 3, current generation 6" {
		t.Errorf("message %q", got)
	}
	for _, bad := range []string{"generation-6", `"generation-"`, `"generation-06"`, `"generation--1"`, `W/generation-6`, `"6"`, "6", `""`, "", `"generation-6",`, `*, "generation-6"`} {
		fx.put(path, body, "If-Match", bad).WantHubError(400, "bad_request")
	}
	fx.put(path, body, "If-None-Match", `"generation-6"`).WantHubError(400, "bad_request")
	fx.put(path, body, "If-Match", `"generation-6"`, "If-None-Match", "*").WantHubError(400, "bad_request")
	if g := fx.get(orders).Field("desired.generation"); g != 6.0 {
		t.Errorf("generation %v", g)
	}
	// Other stream mutations also honor If-Match.
	for _, route := range []string{"/actions/restart", "/restart", "/start", "/stop", "/config/rollback"} {
		fx.post(orders+route, nil, "If-Match", `"generation-1"`).WantHubError(412, "generation_conflict")
		fx.post(orders+route, nil, "If-Match", `1`).WantHubError(400, "bad_request")
	}
	fx.post(orders+"/config/apply", object{"config_version": cfg}, "If-Match", `"generation-1"`).WantHubError(412, "generation_conflict")
}

func TestDesiredStateValidation(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	fx.post("/config-versions", object{"engine": "node", "content": "labels: {}"}).Want(201)
	path := orders + "/desired-state"
	for body, fields := range map[string][]string{
		``: nil, `{`: nil, `[]`: nil, `null`: nil, `{"state":"running"} {}`: nil,
		`{"state":1}`: {"state"}, `{"stat":"running"}`: {"stat"}, `{"state":"running","state":"stopped"}`: {"state"},
		`{"state":"running","config_version":7,"x":1}`: {"config_version", "x"},
	} {
		fx.put(path, body).WantHubError(400, "bad_request", fields...)
	}
	for body, fields := range map[string][]string{
		`{}`: {"state"}, `{"state":"failed"}`: {"state"}, `{"state":"RUNNING"}`: {"state"},
		`{"state":"running"}`:                            {"config_version"},
		`{"state":"running","config_version":"cfg-99"}`:  {"config_version"},
		`{"state":"running","config_version":"cfg-2"}`:   {"config_version"}, // a node configuration
		`{"state":"stopped","config_version":"nothing"}`: {"config_version"},
	} {
		fx.put(path, body).WantHubError(422, "validation_failed", fields...)
	}
	good := object{"state": "running", "config_version": cfg}
	for _, id := range []string{".orders", "__orders", "__configuration__", "or%20ders", "orders%C3%A9", strings.Repeat("x", 129)} {
		fx.put("/nodes/node-a/streams/"+id+"/desired-state", good).WantHubError(422, "validation_failed", "stream_id")
	}
	fx.put("/nodes/node-a/streams/a%2Fb/desired-state", good).WantHubError(404, "not_found")
	fx.put("/nodes/node-a/streams/"+strings.Repeat("x", 128)+"/desired-state", good).Want(202)
	fx.put("/nodes/node-b/streams/orders/desired-state", good).WantHubError(404, "not_found")
	fx.get(orders).WantHubError(404, "not_found")
}

func TestWriteToOfflineNode(t *testing.T) {
	fx := newFixture(t)
	fx.post("/nodes", object{"node_id": "node-a"}).Want(201)
	cfg := fx.config("command: one")
	if a := fx.run("node-a", "orders", cfg); a.Text("convergence") != "pending" {
		t.Errorf("%s", a.Body)
	}
	fx.put(orders+"/desired-state", object{"state": "stopped"}).Want(202)
	a := fx.get(orders).Want(200)
	if a.Field("desired.generation") != 2.0 || a.Text("desired.config_version") != cfg || a.Text("desired.state") != "stopped" {
		t.Errorf("%s", a.Body)
	}
}

func TestRestartStream(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	fx.post(orders+"/actions/restart", nil).WantHubError(404, "not_found")
	fx.run("node-a", "orders", cfg)
	fx.converge("node-a")

	generated := fx.post(orders+"/actions/restart", nil).Want(202)
	if generated.Text("action_id") == "" || generated.Field("generation") != 2.0 || generated.Header.Get("ETag") != `"generation-2"` || generated.Text("desired_state") != "running" {
		t.Errorf("%s", generated.Body)
	}
	named := fx.post(orders+"/actions/restart", object{"action_id": "nightly-1"}).Want(202)
	if named.Text("action_id") != "nightly-1" {
		t.Errorf("%s", named.Body)
	}
	// Running at the new generation is not enough.
	fx.report("node-a", &agentv1.Report{Streams: []agentv1.StreamReport{{StreamID: "orders", State: hubv1.StateRunning, Generation: 3, ConfigVersion: cfg}}})
	if op := fx.get(named.Header.Get("Location")); op.Text("state") == "converged" || op.Text("action_id") != "nightly-1" || op.Text("operation") != "restart" {
		t.Errorf("%s", op.Body)
	}
	fx.report("node-a", &agentv1.Report{Streams: []agentv1.StreamReport{{StreamID: "orders", State: hubv1.StateRunning, Generation: 3, ConfigVersion: cfg, CompletedActions: []string{"nightly-1"}}}})
	if op := fx.get(named.Header.Get("Location")); op.Text("state") != "converged" || op.Text("convergence") != "in_sync" {
		t.Errorf("%s", op.Body)
	}
	fx.post(orders+"/actions/restart", object{"action_id": "nightly-1"}).WantHubError(422, "validation_failed", "action_id")
	fx.post(orders+"/actions/restart", object{"action_id": ".."}).WantHubError(422, "validation_failed", "action_id")
	fx.post(orders+"/actions/restart", object{"id": "x"}).WantHubError(400, "bad_request", "id")
	fx.put(orders+"/desired-state", object{"state": "stopped"}).Want(202)
	fx.post(orders+"/actions/restart", nil).WantHubError(409, "stream_not_running")
	fx.post(orders+"/restart", nil).WantHubError(409, "stream_not_running")
}

func TestCompatibilityRoutes(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	one, two := fx.config("command: one"), fx.config("command: two")
	for _, route := range []string{"/start", "/stop", "/restart", "/config/rollback"} {
		fx.post(orders+route, nil).WantHubError(404, "not_found")
		fx.post("/nodes/none/streams/orders"+route, nil).WantHubError(404, "not_found")
	}
	check := func(a *apitest.Response, generation int, verb, state, config string) {
		t.Helper()
		a.Want(202)
		if a.Field("generation") != float64(generation) || a.Header.Get("ETag") != fmt.Sprintf(`"generation-%d"`, generation) ||
			a.Text("desired_state") != state || a.Text("config_version") != config || a.Header.Get("Location") != "/api/v1/operations/"+a.Text("intent_id") {
			t.Errorf("%s: %s %v", a.Request, a.Body, a.Header)
		}
		if op := fx.get(a.Header.Get("Location")); op.Text("operation") != verb {
			t.Errorf("%s created %s", a.Request, op.Body)
		}
	}
	check(fx.post(orders+"/config/apply", object{"config_version": one}), 1, "config_apply", "running", one)
	fx.converge("node-a")
	check(fx.post(orders+"/stop", nil), 2, "set_state", "stopped", one)
	check(fx.post(orders+"/start", object{}), 3, "set_state", "running", one)
	fx.converge("node-a")
	fx.post(orders+"/config/rollback", nil).WantHubError(409, "conflict")
	check(fx.post(orders+"/config/apply", object{"config_version": two}), 4, "config_apply", "running", two)
	check(fx.post(orders+"/config/rollback", object{}), 5, "config_rollback", "running", one)
	fx.converge("node-a")
	check(fx.post(orders+"/restart", nil), 6, "restart", "running", one)
	fx.post(orders+"/config/apply", object{}).WantHubError(422, "validation_failed", "config_version")
	fx.post(orders+"/config/apply", object{"config_version": "cfg-77"}).WantHubError(422, "validation_failed", "config_version")
	fx.post(orders+"/config/apply", nil).WantHubError(400, "bad_request")
	fx.post(orders+"/start", object{"now": true}).WantHubError(400, "bad_request", "now")
	fx.post("/nodes/node-a/streams/__x/start", nil).WantHubError(422, "validation_failed", "stream_id")
}

func TestNodeConfiguration(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	own := fx.post("/config-versions", object{"engine": "node", "content": "log: debug"}).Want(201).Text("config_version")
	other := fx.config("command: one")
	fx.post("/nodes/node-a/config/rollback", nil).WantHubError(404, "not_found")
	a := fx.post("/nodes/node-a/config/apply", object{"config_version": own}).Want(202)
	op := fx.get(a.Header.Get("Location")).Want(200)
	if op.Text("resource_id") != "__configuration__" || op.Field("stream_id") != nil || op.Text("operation") != "config_apply" {
		t.Errorf("%s", op.Body)
	}
	fx.post("/nodes/node-a/config/apply", object{"config_version": other}).WantHubError(422, "validation_failed", "config_version")
	fx.post("/nodes/none/config/apply", object{"config_version": own}).WantHubError(404, "not_found")
	fx.post("/nodes/node-a/config/rollback", nil).WantHubError(409, "conflict")
	if got := fx.get("/nodes/node-a/streams/__configuration__").Want(200).Text("desired.config_version"); got != own {
		t.Errorf("config version %q", got)
	}
}

func TestLegacyNodeConfiguration(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	const apply, rollback = "/nodes/node-a/configuration/apply", "/nodes/node-a/configuration/rollback/"
	first := fx.post(apply, object{"format": "yaml", "content": "log: debug"}).Want(202).Text("config_version")
	if c := fx.get("/config-versions/" + first).Want(200); c.Text("engine") != "node" || c.Text("content") != "log: debug" {
		t.Errorf("published %s", c.Body)
	}
	second := fx.post(apply, object{"format": "json", "content": `{"log":"info"}`}).Want(202).Text("config_version")
	op := fx.get(fx.post(rollback+first, nil).Want(202).Header.Get("Location"))
	if op.Text("resource_id") != "__configuration__" || op.Text("operation") != "config_rollback" || op.Text("config_version") != first {
		t.Errorf("rollback created %s", op.Body)
	}
	if got := fx.post(apply, object{"config_version": second}).Want(202).Text("config_version"); got != second {
		t.Errorf("applied %s, want %s", got, second)
	}
	fx.post(apply, object{}).WantHubError(422, "validation_failed", "content")
	fx.post(apply, object{"content": "log: warn", "config_version": first}).WantHubError(422, "validation_failed", "content")
	fx.post(apply, object{"format": "toml", "content": "log = 1"}).WantHubError(422, "validation_failed", "format")
	fx.post(apply, object{"content": "log: warn"}, "If-Match", `"generation-1"`).WantHubError(412, "generation_conflict")
	fx.post(rollback+"cfg-77", nil).WantHubError(422, "validation_failed", "config_version")
	if total := fx.get("/config-versions").Field("total"); total != 2.0 {
		t.Errorf("got %v config versions, want none from the rejected requests", total)
	}
}

func TestActionIDHeader(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	fx.run("node-a", "orders", fx.config("command: one"))
	for i, route := range []string{"/restart", "/actions/restart"} {
		id := fmt.Sprint("deploy-", i)
		if got := fx.post(orders+route, nil, "X-Action-ID", id, "Idempotency-Key", "k").Want(202).Text("action_id"); got != id {
			t.Errorf("%s: action_id = %q, want %q", route, got, id)
		}
		fx.post(orders+route, nil, "X-Action-ID", "other", "Idempotency-Key", "k").WantHubError(409, "idempotency_key_reused")
		fx.post(orders+route, nil, "X-Action-ID", id).WantHubError(422, "validation_failed", "action_id")
	}
	fx.post(orders+"/restart", object{"action_id": "a"}, "X-Action-ID", "b").WantHubError(422, "validation_failed", "action_id")
	fx.post(orders+"/restart", nil, "X-Action-ID", "a b").WantHubError(422, "validation_failed", "X-Action-ID")
}

func TestListNodeStreams(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	fx.node("node-ab")
	cfg := fx.config("command: one")
	for i := range 7 {
		fx.run("node-a", fmt.Sprintf("s%d", i), cfg)
	}
	fx.run("node-ab", "other", cfg)
	a := fx.get("/nodes/node-a/streams").Want(200)
	var page map[string]json.RawMessage
	if err := json.Unmarshal(a.Body, &page); err != nil || len(page) != 4 {
		t.Errorf("%s", a.Body)
	}
	if a.Field("page") != 1.0 || a.Field("page_size") != 50.0 || a.Field("total") != 7.0 || len(a.Column("stream_id")) != 7 {
		t.Errorf("%s", a.Body)
	}
	a = fx.get("/nodes/node-a/streams?page=3&page_size=3").Want(200)
	if diff := cmp.Diff([]string{"s6"}, a.Column("stream_id")); diff != "" || a.Field("page") != 3.0 || a.Field("page_size") != 3.0 || a.Field("total") != 7.0 {
		t.Errorf("%s %s", diff, a.Body)
	}
	if a := fx.get("/nodes/node-a/streams?page_size=1000").Want(200); a.Field("page_size") != 100.0 {
		t.Errorf("%s", a.Body)
	}
	if a := fx.get("/nodes/node-a/streams?page=900").Want(200); string(mustField(t, a, "items")) != "[]" || a.Field("total") != 7.0 {
		t.Errorf("%s", a.Body)
	}
	fx.converge("node-a")
	fx.run("node-a", "s3", cfg)
	if diff := cmp.Diff([]string{"s3"}, fx.get("/nodes/node-a/streams?convergence=pending").Column("stream_id")); diff != "" {
		t.Error(diff)
	}
	if n := len(fx.get("/nodes/node-a/streams?convergence=in_sync").Column("stream_id")); n != 6 {
		t.Errorf("%d are in sync", n)
	}
	fx.get("/nodes/node-a/streams?convergence=some").WantHubError(422, "validation_failed", "convergence")
	for _, q := range []string{"page=0", "page=-1", "page=x", "page_size=0", "page_size=x", "page_size=-5", "page=99999999999999999999"} {
		fx.get("/nodes/node-a/streams?"+q).WantHubError(400, "bad_request", strings.SplitN(q, "=", 2)[0])
	}
	fx.get("/nodes/none/streams").WantHubError(404, "not_found")
}

func TestListAllStreams(t *testing.T) {
	fx := newFixture(t)
	cfg := fx.config("command: one")
	for _, node := range []string{"node-a", "node-b"} {
		fx.node(node)
		fx.run(node, "orders", cfg)
	}
	fx.run("node-b", "bills", cfg)
	fx.converge("node-a")
	all := fx.get("/streams").Want(200)
	if diff := cmp.Diff([]string{"node-a", "node-b", "node-b"}, all.Column("node_id")); diff != "" {
		t.Error(diff)
	}
	if diff := cmp.Diff([]string{"orders", "bills", "orders"}, all.Column("stream_id")); diff != "" {
		t.Error(diff)
	}
	if all.Field("page") != 1.0 || all.Field("page_size") != 50.0 || all.Field("total") != 3.0 {
		t.Errorf("%s", all.Body)
	}
	// Filtered lists must match the per-node lists.
	for query, same := range map[string]string{
		"node_id=node-b": "/nodes/node-b/streams", "node_id=node-b&page=2&page_size=1": "/nodes/node-b/streams?page=2&page_size=1",
		"convergence=in_sync": "/nodes/node-a/streams", "node_id=node-b&convergence=pending": "/nodes/node-b/streams?convergence=pending",
		"node_id=node-a&convergence=pending": "/nodes/node-a/streams?convergence=pending",
	} {
		if diff := cmp.Diff(fx.get(same).Want(200).Object(), fx.get("/streams?"+query).Want(200).Object()); diff != "" {
			t.Errorf("%s: %s", query, diff)
		}
	}
	if a := fx.get("/streams?node_id=node").Want(200); string(mustField(t, a, "items")) != "[]" || a.Field("total") != 0.0 {
		t.Errorf("%s", a.Body)
	}
	fx.get("/streams?convergence=some").WantHubError(422, "validation_failed", "convergence")
	fx.get("/streams?page_size=0").WantHubError(400, "bad_request", "page_size")
	fx.send("", "GET", "/streams", nil).WantHubError(401, "unauthorized")
}

func mustField(t *testing.T, a *apitest.Response, name string) json.RawMessage {
	t.Helper()
	var o map[string]json.RawMessage
	if err := json.Unmarshal(a.Body, &o); err != nil {
		t.Fatal(err)
	}
	return o[name]
}

func TestAnnotateStream(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	annotate := func(annotations object) *apitest.Response {
		return fx.send("edit", "PATCH", orders, object{"annotations": annotations})
	}
	annotate(object{"owner": "ada"}).Want(404)
	fx.run("node-a", "orders", fx.config("command: one"))
	annotate(object{"owner": "ada", "freehold.dev/protected": "true"}).Want(200)
	fx.put(orders+"/desired-state", object{"state": "stopped"}).Want(202)
	fx.put(orders+"/desired-state", object{"state": "absent"}).Want(409)
	fx.delete("/nodes/node-a").Want(409)

	annotate(object{"freehold.dev/protected": nil}).Want(200)
	fx.put(orders+"/desired-state", object{"state": "absent"}).Want(202)
	annotate(object{"freehold.dev/protected": "true"}).Want(422)
	if body := fx.get(orders).Want(200).Body; strings.Contains(string(body), "ada") {
		t.Errorf("the removed stream kept its annotations: %s", body)
	}
}
