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
		"If-Match", `"generation-3"`, "Idempotency-Key", "orders-desired-4", "X-Correlation-ID", "request-123").want(202)
	id := a.text("intent_id")
	if !regexp.MustCompile(`^intent-4-\d+$`).MatchString(id) {
		t.Errorf("intent id %q", id)
	}
	want := object{
		"operation_id": id, "intent_id": id, "node_id": "node-a", "stream_id": "orders", "generation": 4.0,
		"desired_state": "running", "config_version": cfg, "convergence": "pending",
	}
	if diff := cmp.Diff(want, a.object()); diff != "" {
		t.Error(diff)
	}
	for name, value := range map[string]string{
		"Location": "/api/v1/operations/" + id, "Etag": `"generation-4"`, "X-Correlation-Id": "request-123", "Idempotency-Replayed": "",
		"Content-Type": "application/json",
	} {
		if got := a.header.Get(name); got != value {
			t.Errorf("%s: %q, want %q", name, got, value)
		}
	}
	op := fx.get(a.header.Get("Location")).want(200)
	if op.text("correlation_id") != "request-123" || op.text("principal") != "edit-user" || op.text("state") != "accepted" || op.text("operation") != "set_state" {
		t.Errorf("operation %s", op.body)
	}
}

func TestGetStream(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	accepted := fx.run("node-a", "orders", cfg)
	views := func() (desired, observed any, convergence string) {
		t.Helper()
		a := fx.get(orders).want(200)
		if a.header.Get("ETag") != `"generation-1"` {
			t.Errorf("ETag %q", a.header.Get("ETag"))
		}
		if a.text("node_id") != "node-a" || a.text("stream_id") != "orders" || a.text("intent_id") != accepted.text("intent_id") || a.text("convergence_since") == "" {
			t.Errorf("%s", a.body)
		}
		return a.field("desired"), a.field("observed"), a.text("convergence")
	}
	want := object{
		"state": "running", "generation": 1.0, "config_version": cfg,
		"config_digest": fx.get("/api/v1/config-versions/" + cfg).want(200).text("digest"),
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
	fx.put(path, body, "If-Match", `"generation-1"`).wantError(412, "generation_conflict")
	fx.put(path, body, "If-Match", `*`).wantError(412, "generation_conflict")
	fx.put(path, body, "If-Match", `"generation-0"`).want(202)
	fx.put(path, body, "If-Match", `"generation-0"`).wantError(412, "generation_conflict")
	fx.put(path, body, "If-None-Match", `*`).wantError(412, "generation_conflict")
	fx.put("/nodes/node-a/streams/other/desired-state", body, "If-None-Match", `*`).want(202)
	fx.put(path, body, "If-Match", `"generation-1"`).want(202)
	fx.put(path, body, "If-Match", `"generation-9", "generation-2"`).want(202)
	fx.put(path, body, "If-Match", `"generation-9"`, "If-Match", `"generation-3"`).want(202)
	fx.put(path, body, "If-Match", `*`).want(202)
	fx.put(path, body).want(202)

	a := fx.put(path, body, "If-Match", `"generation-3"`).wantError(412, "generation_conflict")
	want := object{"expected_generation": 3.0, "current_generation": 6.0, "resource": object{"node_id": "node-a", "stream_id": "orders"}}
	if diff := cmp.Diff(any(want), a.field("details")); diff != "" {
		t.Error(diff)
	}
	if got := a.text("message"); got != "Expected generation 3, current generation 6" {
		t.Errorf("message %q", got)
	}
	for _, bad := range []string{"generation-6", `"generation-"`, `"generation-06"`, `"generation--1"`, `W/generation-6`, `"6"`, "6", `""`, "", `"generation-6",`, `*, "generation-6"`} {
		fx.put(path, body, "If-Match", bad).wantError(400, "bad_request")
	}
	fx.put(path, body, "If-None-Match", `"generation-6"`).wantError(400, "bad_request")
	fx.put(path, body, "If-Match", `"generation-6"`, "If-None-Match", "*").wantError(400, "bad_request")
	if g := fx.get(orders).field("desired.generation"); g != 6.0 {
		t.Errorf("generation %v", g)
	}
	// Other stream mutations also honor If-Match.
	for _, route := range []string{"/actions/restart", "/restart", "/start", "/stop", "/config/rollback"} {
		fx.post(orders+route, nil, "If-Match", `"generation-1"`).wantError(412, "generation_conflict")
		fx.post(orders+route, nil, "If-Match", `1`).wantError(400, "bad_request")
	}
	fx.post(orders+"/config/apply", object{"config_version": cfg}, "If-Match", `"generation-1"`).wantError(412, "generation_conflict")
}

func TestDesiredStateValidation(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	fx.post("/config-versions", object{"engine": "node", "content": "labels: {}"}).want(201)
	path := orders + "/desired-state"
	for body, fields := range map[string][]string{
		``: nil, `{`: nil, `[]`: nil, `null`: nil, `{"state":"running"} {}`: nil,
		`{"state":1}`: {"state"}, `{"stat":"running"}`: {"stat"}, `{"state":"running","state":"stopped"}`: {"state"},
		`{"state":"running","config_version":7,"x":1}`: {"config_version", "x"},
	} {
		fx.put(path, body).wantError(400, "bad_request", fields...)
	}
	for body, fields := range map[string][]string{
		`{}`: {"state"}, `{"state":"failed"}`: {"state"}, `{"state":"RUNNING"}`: {"state"},
		`{"state":"running"}`:                            {"config_version"},
		`{"state":"running","config_version":"cfg-99"}`:  {"config_version"},
		`{"state":"running","config_version":"cfg-2"}`:   {"config_version"}, // a node configuration
		`{"state":"stopped","config_version":"nothing"}`: {"config_version"},
	} {
		fx.put(path, body).wantError(422, "validation_failed", fields...)
	}
	good := object{"state": "running", "config_version": cfg}
	for _, id := range []string{".orders", "__orders", "__configuration__", "or%20ders", "orders%C3%A9", strings.Repeat("x", 129)} {
		fx.put("/nodes/node-a/streams/"+id+"/desired-state", good).wantError(422, "validation_failed", "stream_id")
	}
	fx.put("/nodes/node-a/streams/a%2Fb/desired-state", good).wantError(404, "not_found")
	fx.put("/nodes/node-a/streams/"+strings.Repeat("x", 128)+"/desired-state", good).want(202)
	fx.put("/nodes/node-b/streams/orders/desired-state", good).wantError(404, "not_found")
	fx.get(orders).wantError(404, "not_found")
}

func TestWriteToOfflineNode(t *testing.T) {
	fx := newFixture(t)
	fx.post("/nodes", object{"node_id": "node-a"}).want(201)
	cfg := fx.config("command: one")
	if a := fx.run("node-a", "orders", cfg); a.text("convergence") != "pending" {
		t.Errorf("%s", a.body)
	}
	fx.put(orders+"/desired-state", object{"state": "stopped"}).want(202)
	a := fx.get(orders).want(200)
	if a.field("desired.generation") != 2.0 || a.text("desired.config_version") != cfg || a.text("desired.state") != "stopped" {
		t.Errorf("%s", a.body)
	}
}

func TestRestartStream(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	fx.post(orders+"/actions/restart", nil).wantError(404, "not_found")
	fx.run("node-a", "orders", cfg)
	fx.converge("node-a")

	generated := fx.post(orders+"/actions/restart", nil).want(202)
	if generated.text("action_id") == "" || generated.field("generation") != 2.0 || generated.header.Get("ETag") != `"generation-2"` || generated.text("desired_state") != "running" {
		t.Errorf("%s", generated.body)
	}
	named := fx.post(orders+"/actions/restart", object{"action_id": "nightly-1"}).want(202)
	if named.text("action_id") != "nightly-1" {
		t.Errorf("%s", named.body)
	}
	// Running at the new generation is not enough.
	fx.report("node-a", &agentv1.Report{Streams: []agentv1.StreamReport{{StreamID: "orders", State: hubv1.StateRunning, Generation: 3, ConfigVersion: cfg}}})
	if op := fx.get(named.header.Get("Location")); op.text("state") == "converged" || op.text("action_id") != "nightly-1" || op.text("operation") != "restart" {
		t.Errorf("%s", op.body)
	}
	fx.report("node-a", &agentv1.Report{Streams: []agentv1.StreamReport{{StreamID: "orders", State: hubv1.StateRunning, Generation: 3, ConfigVersion: cfg, CompletedActions: []string{"nightly-1"}}}})
	if op := fx.get(named.header.Get("Location")); op.text("state") != "converged" || op.text("convergence") != "in_sync" {
		t.Errorf("%s", op.body)
	}
	fx.post(orders+"/actions/restart", object{"action_id": "nightly-1"}).wantError(422, "validation_failed", "action_id")
	fx.post(orders+"/actions/restart", object{"action_id": ".."}).wantError(422, "validation_failed", "action_id")
	fx.post(orders+"/actions/restart", object{"id": "x"}).wantError(400, "bad_request", "id")
	fx.put(orders+"/desired-state", object{"state": "stopped"}).want(202)
	fx.post(orders+"/actions/restart", nil).wantError(409, "stream_not_running")
	fx.post(orders+"/restart", nil).wantError(409, "stream_not_running")
}

func TestCompatibilityRoutes(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	one, two := fx.config("command: one"), fx.config("command: two")
	for _, route := range []string{"/start", "/stop", "/restart", "/config/rollback"} {
		fx.post(orders+route, nil).wantError(404, "not_found")
		fx.post("/nodes/none/streams/orders"+route, nil).wantError(404, "not_found")
	}
	check := func(a *response, generation int, verb, state, config string) {
		t.Helper()
		a.want(202)
		if a.field("generation") != float64(generation) || a.header.Get("ETag") != fmt.Sprintf(`"generation-%d"`, generation) ||
			a.text("desired_state") != state || a.text("config_version") != config || a.header.Get("Location") != "/api/v1/operations/"+a.text("intent_id") {
			t.Errorf("%s: %s %v", a.what, a.body, a.header)
		}
		if op := fx.get(a.header.Get("Location")); op.text("operation") != verb {
			t.Errorf("%s created %s", a.what, op.body)
		}
	}
	check(fx.post(orders+"/config/apply", object{"config_version": one}), 1, "config_apply", "running", one)
	fx.converge("node-a")
	check(fx.post(orders+"/stop", nil), 2, "set_state", "stopped", one)
	check(fx.post(orders+"/start", object{}), 3, "set_state", "running", one)
	fx.converge("node-a")
	fx.post(orders+"/config/rollback", nil).wantError(409, "conflict")
	check(fx.post(orders+"/config/apply", object{"config_version": two}), 4, "config_apply", "running", two)
	check(fx.post(orders+"/config/rollback", object{}), 5, "config_rollback", "running", one)
	fx.converge("node-a")
	check(fx.post(orders+"/restart", nil), 6, "restart", "running", one)
	fx.post(orders+"/config/apply", object{}).wantError(422, "validation_failed", "config_version")
	fx.post(orders+"/config/apply", object{"config_version": "cfg-77"}).wantError(422, "validation_failed", "config_version")
	fx.post(orders+"/config/apply", nil).wantError(400, "bad_request")
	fx.post(orders+"/start", object{"now": true}).wantError(400, "bad_request", "now")
	fx.post("/nodes/node-a/streams/__x/start", nil).wantError(422, "validation_failed", "stream_id")
}

func TestNodeConfiguration(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	own := fx.post("/config-versions", object{"engine": "node", "content": "log: debug"}).want(201).text("config_version")
	other := fx.config("command: one")
	fx.post("/nodes/node-a/config/rollback", nil).wantError(404, "not_found")
	a := fx.post("/nodes/node-a/config/apply", object{"config_version": own}).want(202)
	op := fx.get(a.header.Get("Location")).want(200)
	if op.text("resource_id") != "__configuration__" || op.field("stream_id") != nil || op.text("operation") != "config_apply" {
		t.Errorf("%s", op.body)
	}
	fx.post("/nodes/node-a/config/apply", object{"config_version": other}).wantError(422, "validation_failed", "config_version")
	fx.post("/nodes/none/config/apply", object{"config_version": own}).wantError(404, "not_found")
	fx.post("/nodes/node-a/config/rollback", nil).wantError(409, "conflict")
	if got := fx.get("/nodes/node-a/streams/__configuration__").want(200).text("desired.config_version"); got != own {
		t.Errorf("config version %q", got)
	}
}

func TestLegacyNodeConfiguration(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	const apply, rollback = "/nodes/node-a/configuration/apply", "/nodes/node-a/configuration/rollback/"
	first := fx.post(apply, object{"format": "yaml", "content": "log: debug"}).want(202).text("config_version")
	if c := fx.get("/config-versions/" + first).want(200); c.text("engine") != "node" || c.text("content") != "log: debug" {
		t.Errorf("published %s", c.body)
	}
	second := fx.post(apply, object{"format": "json", "content": `{"log":"info"}`}).want(202).text("config_version")
	op := fx.get(fx.post(rollback+first, nil).want(202).header.Get("Location"))
	if op.text("resource_id") != "__configuration__" || op.text("operation") != "config_rollback" || op.text("config_version") != first {
		t.Errorf("rollback created %s", op.body)
	}
	if got := fx.post(apply, object{"config_version": second}).want(202).text("config_version"); got != second {
		t.Errorf("applied %s, want %s", got, second)
	}
	fx.post(apply, object{}).wantError(422, "validation_failed", "content")
	fx.post(apply, object{"content": "log: warn", "config_version": first}).wantError(422, "validation_failed", "content")
	fx.post(apply, object{"format": "toml", "content": "log = 1"}).wantError(422, "validation_failed", "format")
	fx.post(apply, object{"content": "log: warn"}, "If-Match", `"generation-1"`).wantError(412, "generation_conflict")
	fx.post(rollback+"cfg-77", nil).wantError(422, "validation_failed", "config_version")
	if total := fx.get("/config-versions").field("total"); total != 2.0 {
		t.Errorf("got %v config versions, want none from the rejected requests", total)
	}
}

func TestActionIDHeader(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	fx.run("node-a", "orders", fx.config("command: one"))
	for i, route := range []string{"/restart", "/actions/restart"} {
		id := fmt.Sprint("deploy-", i)
		if got := fx.post(orders+route, nil, "X-Action-ID", id, "Idempotency-Key", "k").want(202).text("action_id"); got != id {
			t.Errorf("%s: action_id = %q, want %q", route, got, id)
		}
		fx.post(orders+route, nil, "X-Action-ID", "other", "Idempotency-Key", "k").wantError(409, "idempotency_key_reused")
		fx.post(orders+route, nil, "X-Action-ID", id).wantError(422, "validation_failed", "action_id")
	}
	fx.post(orders+"/restart", object{"action_id": "a"}, "X-Action-ID", "b").wantError(422, "validation_failed", "action_id")
	fx.post(orders+"/restart", nil, "X-Action-ID", "a b").wantError(422, "validation_failed", "X-Action-ID")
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
	a := fx.get("/nodes/node-a/streams").want(200)
	var page map[string]json.RawMessage
	if err := json.Unmarshal(a.body, &page); err != nil || len(page) != 4 {
		t.Errorf("%s", a.body)
	}
	if a.field("page") != 1.0 || a.field("page_size") != 50.0 || a.field("total") != 7.0 || len(a.column("stream_id")) != 7 {
		t.Errorf("%s", a.body)
	}
	a = fx.get("/nodes/node-a/streams?page=3&page_size=3").want(200)
	if diff := cmp.Diff([]string{"s6"}, a.column("stream_id")); diff != "" || a.field("page") != 3.0 || a.field("page_size") != 3.0 || a.field("total") != 7.0 {
		t.Errorf("%s %s", diff, a.body)
	}
	if a := fx.get("/nodes/node-a/streams?page_size=1000").want(200); a.field("page_size") != 100.0 {
		t.Errorf("%s", a.body)
	}
	if a := fx.get("/nodes/node-a/streams?page=900").want(200); string(mustField(t, a, "items")) != "[]" || a.field("total") != 7.0 {
		t.Errorf("%s", a.body)
	}
	fx.converge("node-a")
	fx.run("node-a", "s3", cfg)
	if diff := cmp.Diff([]string{"s3"}, fx.get("/nodes/node-a/streams?convergence=pending").column("stream_id")); diff != "" {
		t.Error(diff)
	}
	if n := len(fx.get("/nodes/node-a/streams?convergence=in_sync").column("stream_id")); n != 6 {
		t.Errorf("%d are in sync", n)
	}
	fx.get("/nodes/node-a/streams?convergence=some").wantError(422, "validation_failed", "convergence")
	for _, q := range []string{"page=0", "page=-1", "page=x", "page_size=0", "page_size=x", "page_size=-5", "page=99999999999999999999"} {
		fx.get("/nodes/node-a/streams?"+q).wantError(400, "bad_request", strings.SplitN(q, "=", 2)[0])
	}
	fx.get("/nodes/none/streams").wantError(404, "not_found")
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
	all := fx.get("/streams").want(200)
	if diff := cmp.Diff([]string{"node-a", "node-b", "node-b"}, all.column("node_id")); diff != "" {
		t.Error(diff)
	}
	if diff := cmp.Diff([]string{"orders", "bills", "orders"}, all.column("stream_id")); diff != "" {
		t.Error(diff)
	}
	if all.field("page") != 1.0 || all.field("page_size") != 50.0 || all.field("total") != 3.0 {
		t.Errorf("%s", all.body)
	}
	// Filtered lists must match the per-node lists.
	for query, same := range map[string]string{
		"node_id=node-b": "/nodes/node-b/streams", "node_id=node-b&page=2&page_size=1": "/nodes/node-b/streams?page=2&page_size=1",
		"convergence=in_sync": "/nodes/node-a/streams", "node_id=node-b&convergence=pending": "/nodes/node-b/streams?convergence=pending",
		"node_id=node-a&convergence=pending": "/nodes/node-a/streams?convergence=pending",
	} {
		if diff := cmp.Diff(fx.get(same).want(200).object(), fx.get("/streams?"+query).want(200).object()); diff != "" {
			t.Errorf("%s: %s", query, diff)
		}
	}
	if a := fx.get("/streams?node_id=node").want(200); string(mustField(t, a, "items")) != "[]" || a.field("total") != 0.0 {
		t.Errorf("%s", a.body)
	}
	fx.get("/streams?convergence=some").wantError(422, "validation_failed", "convergence")
	fx.get("/streams?page_size=0").wantError(400, "bad_request", "page_size")
	fx.send("", "GET", "/streams", nil).wantError(401, "unauthorized")
}

func mustField(t *testing.T, a *response, name string) json.RawMessage {
	t.Helper()
	var o map[string]json.RawMessage
	if err := json.Unmarshal(a.body, &o); err != nil {
		t.Fatal(err)
	}
	return o[name]
}
