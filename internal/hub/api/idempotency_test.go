package api_test

import (
	"bytes"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/internal/hub/idempotency"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
)

// wantReplay checks that a retry got a byte-identical response.
func wantReplay(t *testing.T, first, again *apitest.Response) {
	t.Helper()
	if again.Status != first.Status || !bytes.Equal(again.Body, first.Body) {
		t.Errorf("%s: %d %q, first %d %q", again.Request, again.Status, again.Body, first.Status, first.Body)
	}
	for _, name := range []string{"Location", "ETag", "Content-Type", "Content-Length"} {
		if diff := cmp.Diff(first.Header.Values(name), again.Header.Values(name)); diff != "" {
			t.Errorf("%s: %s: %s", again.Request, name, diff)
		}
	}
	if first.Header.Get("Idempotency-Replayed") != "" || again.Header.Get("Idempotency-Replayed") != "true" {
		t.Errorf("%s: Idempotency-Replayed %q, then %q", again.Request, first.Header.Get("Idempotency-Replayed"), again.Header.Get("Idempotency-Replayed"))
	}
}

func TestIdempotentReplay(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	path, body := orders+"/desired-state", object{"state": "running", "config_version": cfg}
	first := fx.put(path, body, "Idempotency-Key", "k 1 ~!", "If-Match", `"generation-0"`).Want(202)
	fx.put(path, body).Want(202)
	// The key is checked before If-Match is parsed or evaluated.
	again := fx.put(path, body, "Idempotency-Key", "k 1 ~!", "If-Match", `"generation-0"`, "X-Correlation-ID", "second")
	wantReplay(t, first, again)
	if again.Header.Get("X-Correlation-ID") != "second" {
		t.Errorf("headers %v", again.Header)
	}
	wantReplay(t, first, fx.put(path, body, "Idempotency-Key", "k 1 ~!", "If-Match", "nonsense"))
	// JSON formatting does not matter.
	wantReplay(t, first, fx.put(path, ` { "config_version": "`+cfg+`", "state": "running" }`, "Idempotency-Key", "k 1 ~!"))
	if g := fx.get(orders).Field("desired.generation"); g != 2.0 {
		t.Errorf("generation %v", g)
	}
	fx.put(path, object{"state": "stopped"}, "Idempotency-Key", "k 1 ~!").WantHubError(409, "idempotency_key_reused")

	// Keys are scoped by principal, path and method.
	fx.send("admin", "PUT", "/api/v1"+path, body, "Idempotency-Key", "k 1 ~!").Want(202)
	fx.put("/nodes/node-a/streams/other/desired-state", body, "Idempotency-Key", "k 1 ~!").Want(202)
	if g := fx.get(orders).Field("desired.generation"); g != 3.0 {
		t.Errorf("generation %v", g)
	}
	// A rejected mutation does not consume its key.
	fx.put(path, body, "Idempotency-Key", "k2", "If-Match", `"generation-9"`).WantHubError(412, "generation_conflict")
	fx.put(path, body, "Idempotency-Key", "k2", "If-Match", `"generation-3"`).Want(202)

	fx.clock.Advance(idempotency.TTL - time.Second)
	wantReplay(t, first, fx.put(path, body, "Idempotency-Key", "k 1 ~!"))
	fx.clock.Advance(time.Second)
	fx.put(path, body, "Idempotency-Key", "k 1 ~!").Want(202)
	if g := fx.get(orders).Field("desired.generation"); g != 5.0 {
		t.Errorf("after a day: generation %v", g)
	}
}

func TestAllMutationsAreIdempotent(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	own := fx.post("/config-versions", object{"engine": "node", "content": "a"}).Text("config_version")
	fx.run("node-a", "orders", cfg)
	fx.converge("node-a")
	intent := fx.run("node-a", "pending", cfg).Text("intent_id")
	for i, c := range []struct {
		method, path string
		body         any
	}{
		{"POST", "/nodes", object{"node_id": "node-b"}},
		{"POST", "/nodes/node-a/enrollment", nil},
		{"POST", "/config-versions", object{"engine": "process", "content": "command: two"}},
		{"POST", orders + "/actions/restart", nil},
		{"POST", orders + "/restart", object{}},
		{"POST", orders + "/start", nil},
		{"POST", orders + "/stop", nil},
		{"POST", orders + "/config/apply", object{"config_version": cfg}},
		{"POST", "/nodes/node-a/config/apply", object{"config_version": own}},
		{"DELETE", "/operations/" + intent, nil},
		{"DELETE", "/nodes/node-b", nil},
		{"DELETE", "/nodes/node-a", nil},
	} {
		key := []string{"Idempotency-Key", strings.Repeat("k", i+1)}
		first := fx.send("edit", c.method, c.path, c.body, key...)
		if first.Status >= 300 {
			t.Fatalf("%s: %d %s", first.Request, first.Status, first.Body)
		}
		wantReplay(t, first, fx.send("edit", c.method, c.path, c.body, key...))
	}
}

func TestStoredResponseIsEncrypted(t *testing.T) {
	fx := newFixture(t)
	token := fx.post("/nodes", object{"node_id": "node-b"}, "Idempotency-Key", "k").Want(201).Text("enrollment_token")
	if token == "" {
		t.Fatal("no token")
	}
	if err := fx.store.Store.View(t.Context(), func(r store.Reader) error {
		rows, err := r.Scan("idempotency", store.Scan{})
		if len(rows) != 1 {
			t.Errorf("%d records", len(rows))
		}
		for _, row := range rows {
			if bytes.Contains(row.Data, []byte(token)) || bytes.Contains(row.Data, []byte("node-b")) {
				t.Errorf("a record in the clear: %s", row.Data)
			}
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
}

func TestInvalidIdempotencyKeys(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	path, body := orders+"/desired-state", object{"state": "running", "config_version": cfg}
	for _, key := range []string{"", strings.Repeat("k", 256), "ké", "a\tb"} {
		fx.put(path, body, "Idempotency-Key", key).WantHubError(400, "bad_request", "Idempotency-Key")
	}
	fx.put(path, body, "Idempotency-Key", "a", "Idempotency-Key", "b").WantHubError(400, "bad_request", "Idempotency-Key")
	fx.put(path, body, "Idempotency-Key", strings.Repeat("k", 255)).Want(202)
}

func TestConcurrentRetriesApplyOnce(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	responses := make([]*apitest.Response, 8)
	var group sync.WaitGroup
	for i := range responses {
		group.Go(func() {
			responses[i] = fx.put(orders+"/desired-state", object{"state": "running", "config_version": cfg}, "Idempotency-Key", "k")
		})
	}
	group.Wait()
	replayed := 0
	for _, a := range responses {
		if a.Status != http.StatusAccepted || !bytes.Equal(a.Body, responses[0].Body) {
			t.Errorf("%d %s", a.Status, a.Body)
		}
		if a.Header.Get("Idempotency-Replayed") == "true" {
			replayed++
		}
	}
	if replayed != len(responses)-1 {
		t.Errorf("%d of %d were replayed", replayed, len(responses))
	}
	if g := fx.get(orders).Field("desired.generation"); g != 1.0 {
		t.Errorf("generation %v", g)
	}
}
