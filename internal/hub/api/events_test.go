package api_test

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

func roleOf(name string) identity.Role { return identity.Role(name) }

// stream is a watch in progress.
type stream struct {
	t     testing.TB
	lines chan string
}

func (fx *fixture) watch(query string, header ...string) *stream {
	fx.t.Helper()
	ctx, cancel := context.WithCancel(fx.t.Context())
	resp := fx.open(ctx, "view", "GET", "/streams/events?watch=true&"+query, nil, header...)
	if resp.StatusCode != 200 {
		fx.t.Fatalf("%s: %s", query, resp.Status)
	}
	s := &stream{t: fx.t, lines: make(chan string, 1000)}
	fx.t.Cleanup(func() { cancel(); resp.Body.Close() })
	go func() {
		defer close(s.lines)
		r := bufio.NewReader(resp.Body)
		for {
			line, err := r.ReadString('\n')
			if err != nil {
				return
			}
			s.lines <- line
		}
	}()
	return s
}

func (s *stream) line() string {
	s.t.Helper()
	line, ok := strings.CutSuffix(wait.Receive(s.t, "a line of the watch", s.lines), "\n")
	if !ok {
		s.t.Fatal("the stream ended")
	}
	return line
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

// next returns the next line, skipping heartbeats.
func (s *stream) next() string {
	s.t.Helper()
	for {
		if l := s.line(); l != "" {
			return l
		}
	}
}

func (s *stream) expect(want ...string) {
	s.t.Helper()
	for _, w := range want {
		if got := formatEvent(s.t, s.next()); got != w {
			s.t.Fatalf("got %q, want %q", got, w)
		}
	}
}

// expectSSE checks the next message and returns its ID.
func (s *stream) expectSSE(want string) (id string) {
	s.t.Helper()
	data := ""
	for l := s.line(); l != "" || data == ""; l = s.line() {
		if v, ok := strings.CutPrefix(l, "data: "); ok {
			data = v
		}
		if v, ok := strings.CutPrefix(l, "id: "); ok {
			id = v
		}
	}
	if got := formatEvent(s.t, data); got != want {
		s.t.Fatalf("got %q, want %q", got, want)
	}
	return id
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
	all.expect("ADDED node-a/orders pending", "BOOKMARK")
	ofB := fx.watch("node_id=node-b")
	ofOrders := fx.watch("stream_id=orders")
	ofOrders.expect("ADDED node-a/orders pending")
	one := fx.watch("node_id=node-b&stream_id=orders")
	later := fx.watch("node_id=node-c")
	fx.run("node-b", "invoices", cfg)
	fx.run("node-b", "orders", cfg)
	all.expect("ADDED node-b/invoices pending", "ADDED node-b/orders pending")
	ofB.expect("ADDED node-b/invoices pending", "ADDED node-b/orders pending")
	ofOrders.expect("ADDED node-b/orders pending")
	one.expect("ADDED node-b/orders pending")
	fx.acknowledge("node-a")
	all.expect("MODIFIED node-a/orders applying")
	fx.post("/nodes", object{"node_id": "node-c"}).want(201)
	fx.run("node-c", "orders", cfg)
	later.expect("ADDED node-c/orders pending")
	ofOrders.expect("MODIFIED node-a/orders applying", "ADDED node-c/orders pending")
	fx.send("admin", "DELETE", "/nodes/node-b?force=true", nil).want(202)
	one.expect("DELETED node-b/orders pending")
}

func TestWatchStreamsByConvergence(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	fx.run("node-a", "one", cfg)
	pending := fx.watch("convergence=pending")
	pending.expect("ADDED node-a/one pending")
	synced := fx.watch("convergence=in_sync&node_id=node-a")
	fx.converge("node-a")
	pending.expect("DELETED node-a/one applying")
	synced.expect("ADDED node-a/one in_sync")
	fx.run("node-a", "one", cfg)
	pending.expect("ADDED node-a/one pending")
	synced.expect("DELETED node-a/one pending")
	fx.get("/streams/events?watch=true&convergence=fine").wantError(422, "validation_failed", "convergence")
}

func TestWatchStreamsResumes(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	fx.run("node-a", "one", cfg)
	since := fx.revision()
	fx.run("node-a", "two", cfg)
	fx.watch(fmt.Sprintf("resourceVersion=%d", since)).expect("ADDED node-a/two pending")

	w := fx.watch("sse=true")
	w.expectSSE("ADDED node-a/one pending")
	id := w.expectSSE("ADDED node-a/two pending")
	if n, err := strconv.ParseInt(id, 10, 64); err != nil || n != fx.revision() {
		t.Errorf("id %q, the revision is %d", id, fx.revision())
	}
	fx.run("node-a", "three", cfg)
	w.expectSSE("ADDED node-a/three pending")
	// Browsers reconnect with the original URL, so Last-Event-ID takes precedence.
	fx.watch("sse=true&resourceVersion=1", "Last-Event-ID", id).expectSSE("ADDED node-a/three pending")

	for _, v := range []string{"-1", "x"} {
		fx.get("/streams/events?watch=true&resourceVersion="+v).wantError(400, "bad_request", "resourceVersion")
	}
	fx.get(fmt.Sprintf("/streams/events?watch=true&resourceVersion=%d", fx.revision()+1000)).wantError(410, "gone")
	for range 12 {
		fx.run("node-a", "one", cfg)
	}
	if err := fx.store.Compact(t.Context(), 0, 5); err != nil {
		t.Fatal(err)
	}
	fx.get("/streams/events?watch=true&resourceVersion=1").wantError(410, "gone")
	fx.get("/streams/events?resourceVersion=1").wantError(410, "gone")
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
		items, _ := fx.get("/streams/events?" + query).want(200).field("items").([]any)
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
	id := fx.run("node-a", "orders", fx.config("command: one")).text("intent_id")
	applying := fx.watch("convergence=applying")
	fx.poll("node-a")

	stream, operation := fx.get(orders).want(200).object(), fx.get("/operations/"+id).want(200).object()
	for path, want := range map[string][]any{
		"/streams":                      {stream},
		"/nodes/node-a/streams":         {stream},
		"/streams?convergence=applying": {stream},
		"/streams?convergence=pending":  {},
		"/operations":                   {operation},
		"/operations?state=converging":  {operation},
		"/operations?state=accepted":    {},
	} {
		if diff := cmp.Diff(want, fx.get(path).want(200).field("items")); diff != "" {
			t.Fatalf("GET %s (-want +got):\n%s", path, diff)
		}
	}
	if got := fx.get("/nodes/node-a").field("streams.applying"); got != 1.0 {
		t.Errorf("node has %v applying streams, want 1", got)
	}
	var event struct{ Object object }
	if err := json.Unmarshal([]byte(applying.next()), &event); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(stream, event.Object); diff != "" {
		t.Errorf("watch event (-want +got):\n%s", diff)
	}
}
