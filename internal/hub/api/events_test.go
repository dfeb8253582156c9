package api_test

import (
	"encoding/json"
	"fmt"
	"strconv"
	"testing"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
)

func roleOf(name string) identity.Role { return identity.Role(name) }

func (fx *fixture) watch(query string, header ...string) *apitest.Watch {
	fx.t.Helper()
	return fx.As("view").Watch("/api/v1/streams/events?watch=true&"+query, formatEvent, header...)
}

// formatEvent formats an event as "TYPE node/stream convergence".
func formatEvent(t testing.TB, text string) string {
	t.Helper()
	var e struct {
		Type   string
		Object object
	}
	if err := json.Unmarshal([]byte(text), &e); err != nil {
		t.Fatalf("%v: %q", err, text)
	}
	if e.Type == "BOOKMARK" {
		return e.Type
	}
	return fmt.Sprintf("%s %s/%s %s", e.Type, e.Object["node_id"], e.Object["stream_id"], e.Object["convergence"])
}

func (fx *fixture) revision() (n int64) {
	fx.t.Helper()
	if err := fx.store.Store.View(fx.t.Context(), func(r store.Reader) error { n = r.Revision(); return nil }); err != nil {
		fx.t.Fatal(err)
	}
	return n
}

func TestWatchStreams(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	fx.node("node-b")
	cfg := fx.config("command: one")
	fx.run("node-a", "orders", cfg)
	all := fx.watch("allowWatchBookmarks=true")
	all.Expect("ADDED node-a/orders pending", "BOOKMARK")
	ofB := fx.watch("node_id=node-b")
	ofOrders := fx.watch("stream_id=orders")
	ofOrders.Expect("ADDED node-a/orders pending")
	one := fx.watch("node_id=node-b&stream_id=orders")
	later := fx.watch("node_id=node-c")
	fx.run("node-b", "invoices", cfg)
	fx.run("node-b", "orders", cfg)
	all.Expect("ADDED node-b/invoices pending", "ADDED node-b/orders pending")
	ofB.Expect("ADDED node-b/invoices pending", "ADDED node-b/orders pending")
	ofOrders.Expect("ADDED node-b/orders pending")
	one.Expect("ADDED node-b/orders pending")
	fx.acknowledge("node-a")
	all.Expect("MODIFIED node-a/orders applying")
	fx.post("/nodes", object{"node_id": "node-c"}).Want(201)
	fx.run("node-c", "orders", cfg)
	later.Expect("ADDED node-c/orders pending")
	ofOrders.Expect("MODIFIED node-a/orders applying", "ADDED node-c/orders pending")
	fx.send("admin", "DELETE", "/nodes/node-b?force=true", nil).Want(202)
	one.Expect("DELETED node-b/orders pending")
}

func TestWatchStreamsByConvergence(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	fx.run("node-a", "one", cfg)
	pending := fx.watch("convergence=pending")
	pending.Expect("ADDED node-a/one pending")
	synced := fx.watch("convergence=in_sync&node_id=node-a")
	fx.converge("node-a")
	pending.Expect("DELETED node-a/one applying")
	synced.Expect("ADDED node-a/one in_sync")
	fx.run("node-a", "one", cfg)
	pending.Expect("ADDED node-a/one pending")
	synced.Expect("DELETED node-a/one pending")
	fx.get("/streams/events?watch=true&convergence=fine").WantHubError(422, "validation_failed", "convergence")
}

func TestWatchStreamsResumes(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	fx.run("node-a", "one", cfg)
	since := fx.revision()
	fx.run("node-a", "two", cfg)
	fx.watch(fmt.Sprintf("resourceVersion=%d", since)).Expect("ADDED node-a/two pending")

	w := fx.watch("sse=true")
	w.ExpectSSE("ADDED node-a/one pending")
	id := w.ExpectSSE("ADDED node-a/two pending")
	if n, err := strconv.ParseInt(id, 10, 64); err != nil || n != fx.revision() {
		t.Errorf("id %q, the revision is %d", id, fx.revision())
	}
	fx.run("node-a", "three", cfg)
	w.ExpectSSE("ADDED node-a/three pending")
	// Browsers reconnect with the original URL, so Last-Event-ID takes precedence.
	fx.watch("sse=true&resourceVersion=1", "Last-Event-ID", id).ExpectSSE("ADDED node-a/three pending")

	for _, v := range []string{"-1", "x"} {
		fx.get("/streams/events?watch=true&resourceVersion="+v).WantHubError(400, "bad_request", "resourceVersion")
	}
	fx.get(fmt.Sprintf("/streams/events?watch=true&resourceVersion=%d", fx.revision()+1000)).WantHubError(410, "gone")
	for range 12 {
		fx.run("node-a", "one", cfg)
	}
	if err := fx.store.Compact(t.Context(), 0, 5); err != nil {
		t.Fatal(err)
	}
	fx.get("/streams/events?watch=true&resourceVersion=1").WantHubError(410, "gone")
	fx.get("/streams/events?resourceVersion=1").WantHubError(410, "gone")
}

func TestListStreamEvents(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	fx.run("node-a", "one", cfg)
	fx.run("node-a", "two", cfg)
	fx.run("node-a", "one", cfg)
	list := func(query string) (out []string) {
		t.Helper()
		items, _ := fx.get("/streams/events?" + query).Want(200).Field("items").([]any)
		for _, e := range items {
			text, err := json.Marshal(e)
			if err != nil {
				t.Fatal(err)
			}
			out = append(out, formatEvent(t, string(text)))
		}
		return out
	}
	if got := list("stream_id=one"); len(got) != 2 || got[0] != "ADDED node-a/one pending" || got[1] != "MODIFIED node-a/one pending" {
		t.Errorf("%v", got)
	}
	if got := list("node_id=node-a"); len(got) != 3 {
		t.Errorf("%v", got)
	}
	if got := list("node_id=node"); len(got) != 0 {
		t.Errorf("%v", got)
	}
}

func TestGetListAndWatchAgreeAfterDispatch(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	id := fx.run("node-a", "orders", fx.config("command: one")).Text("intent_id")
	applying := fx.watch("convergence=applying")
	fx.poll("node-a")

	stream, operation := fx.get(orders).Want(200).Object(), fx.get("/operations/"+id).Want(200).Object()
	for path, want := range map[string][]any{
		"/streams":                      {stream},
		"/nodes/node-a/streams":         {stream},
		"/streams?convergence=applying": {stream},
		"/streams?convergence=pending":  {},
		"/operations":                   {operation},
		"/operations?state=converging":  {operation},
		"/operations?state=accepted":    {},
	} {
		if diff := cmp.Diff(want, fx.get(path).Want(200).Field("items")); diff != "" {
			t.Fatalf("GET %s (-want +got):\n%s", path, diff)
		}
	}
	if got := fx.get("/nodes/node-a").Field("streams.applying"); got != 1.0 {
		t.Errorf("node has %v applying streams, want 1", got)
	}
	var event struct{ Object object }
	if err := json.Unmarshal([]byte(applying.Next()), &event); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(stream, event.Object); diff != "" {
		t.Errorf("watch event (-want +got):\n%s", diff)
	}
}
