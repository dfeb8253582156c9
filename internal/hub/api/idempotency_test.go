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
)

// wantReplay checks that a retry got a byte-identical response.
func wantReplay(t *testing.T, first, again *response) {
	t.Helper()
	if again.status != first.status || !bytes.Equal(again.body, first.body) {
		t.Errorf("%s: %d %q, first %d %q", again.what, again.status, again.body, first.status, first.body)
	}
	for _, name := range []string{"Location", "ETag", "Content-Type", "Content-Length"} {
		if diff := cmp.Diff(first.header.Values(name), again.header.Values(name)); diff != "" {
			t.Errorf("%s: %s: %s", again.what, name, diff)
		}
	}
	if first.header.Get("Idempotency-Replayed") != "" || again.header.Get("Idempotency-Replayed") != "true" {
		t.Errorf("%s: Idempotency-Replayed %q, then %q", again.what, first.header.Get("Idempotency-Replayed"), again.header.Get("Idempotency-Replayed"))
	}
}

func TestIdempotentReplay(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	path, body := orders+"/desired-state", object{"state": "running", "config_version": cfg}
	first := fx.put(path, body, "Idempotency-Key", "k 1 ~!", "If-Match", `"generation-0"`).want(202)
	fx.put(path, body).want(202)
	// The key is checked before If-Match is parsed or evaluated.
	again := fx.put(path, body, "Idempotency-Key", "k 1 ~!", "If-Match", `"generation-0"`, "X-Correlation-ID", "second")
	wantReplay(t, first, again)
	if again.header.Get("X-Correlation-ID") != "second" {
		t.Errorf("headers %v", again.header)
	}
	wantReplay(t, first, fx.put(path, body, "Idempotency-Key", "k 1 ~!", "If-Match", "nonsense"))
	// JSON formatting does not matter.
	wantReplay(t, first, fx.put(path, ` { "config_version": "`+cfg+`", "state": "running" }`, "Idempotency-Key", "k 1 ~!"))
	if g := fx.get(orders).field("desired.generation"); g != 2.0 {
		t.Errorf("generation %v", g)
	}
	fx.put(path, object{"state": "stopped"}, "Idempotency-Key", "k 1 ~!").wantError(409, "idempotency_key_reused")

	// Keys are scoped by principal, path and method.
	fx.send("admin", "PUT", "/api/v1"+path, body, "Idempotency-Key", "k 1 ~!").want(202)
	fx.put("/nodes/node-a/streams/other/desired-state", body, "Idempotency-Key", "k 1 ~!").want(202)
	if g := fx.get(orders).field("desired.generation"); g != 3.0 {
		t.Errorf("generation %v", g)
	}
	// A rejected mutation does not consume its key.
	fx.put(path, body, "Idempotency-Key", "k2", "If-Match", `"generation-9"`).wantError(412, "generation_conflict")
	fx.put(path, body, "Idempotency-Key", "k2", "If-Match", `"generation-3"`).want(202)

	fx.clock.Advance(idempotency.TTL - time.Second)
	wantReplay(t, first, fx.put(path, body, "Idempotency-Key", "k 1 ~!"))
	fx.clock.Advance(time.Second)
	fx.put(path, body, "Idempotency-Key", "k 1 ~!").want(202)
	if g := fx.get(orders).field("desired.generation"); g != 5.0 {
		t.Errorf("after a day: generation %v", g)
	}
}

func TestAllMutationsAreIdempotent(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	own := fx.post("/config-versions", object{"engine": "node", "content": "a"}).text("config_version")
	fx.run("node-a", "orders", cfg)
	fx.converge("node-a")
	intent := fx.run("node-a", "pending", cfg).text("intent_id")
	for i, c := range []struct {
		method, path string
		body         any
	}{
		{"POST", "/nodes", object{"node_id": "node-b"}},
		{"POST", "/nodes/node-a/enrolment", nil},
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
		if first.status >= 300 {
			t.Fatalf("%s: %d %s", first.what, first.status, first.body)
		}
		wantReplay(t, first, fx.send("edit", c.method, c.path, c.body, key...))
	}
}

func TestStoredResponseIsEncrypted(t *testing.T) {
	fx := newFixture(t)
	token := fx.post("/nodes", object{"node_id": "node-b"}, "Idempotency-Key", "k").want(201).text("enrolment_token")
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
		fx.put(path, body, "Idempotency-Key", key).wantError(400, "bad_request", "Idempotency-Key")
	}
	fx.put(path, body, "Idempotency-Key", "a", "Idempotency-Key", "b").wantError(400, "bad_request", "Idempotency-Key")
	fx.put(path, body, "Idempotency-Key", strings.Repeat("k", 255)).want(202)
}

func TestConcurrentRetriesApplyOnce(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	responses := make([]*response, 8)
	var group sync.WaitGroup
	for i := range responses {
		group.Go(func() {
			responses[i] = fx.put(orders+"/desired-state", object{"state": "running", "config_version": cfg}, "Idempotency-Key", "k")
		})
	}
	group.Wait()
	replayed := 0
	for _, a := range responses {
		if a.status != http.StatusAccepted || !bytes.Equal(a.body, responses[0].body) {
			t.Errorf("%d %s", a.status, a.body)
		}
		if a.header.Get("Idempotency-Replayed") == "true" {
			replayed++
		}
	}
	if replayed != len(responses)-1 {
		t.Errorf("%d of %d were replayed", replayed, len(responses))
	}
	if g := fx.get(orders).field("desired.generation"); g != 1.0 {
		t.Errorf("generation %v", g)
	}
}
