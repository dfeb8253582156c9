package client_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// hubServer returns a server with the node "edge" and the config version cfg-1.
func hubServer(t *testing.T) (*servertest.Server, client.Hub) {
	s := servertest.NewInMemory(t)
	h := s.Admin.Hub()
	addNode(t, s, "edge")
	if _, err := h.PublishConfig(t.Context(), processConfig("command: /bin/true"), client.MutationOptions{}); err != nil {
		t.Fatal(err)
	}
	return s, h
}

func processConfig(content string) hubv1.ConfigContent {
	return hubv1.ConfigContent{Engine: hubv1.EngineProcess, Content: content}
}

func addNode(t *testing.T, s *servertest.Server, name string) {
	servertest.Put(t, s, hub.Nodes, name, func(n *hub.Node) { n.Status.Presence = hubv1.PresenceOnline })
}

func converge(t *testing.T, s *servertest.Server, name string) {
	servertest.Put(t, s, hub.Streams, hubv1.StreamName("edge", name), func(stream *hub.Stream) {
		stream.Status.Convergence.State = hubv1.ConvergenceInSync
		stream.Labels = hub.StreamLabels(&stream.Spec, &stream.Status)
	})
}

func run(t *testing.T, h client.Hub, stream string, o client.MutationOptions) *hubv1.StreamAccepted {
	t.Helper()
	a, err := h.SetDesiredState(t.Context(), "edge", stream, hubv1.DesiredState{State: hubv1.StateRunning, ConfigVersion: "cfg-1"}, o)
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// A mutation takes effect exactly once despite a 503 and a lost response.
func TestMutationRetryIsIdempotent(t *testing.T) {
	s, h := hubServer(t)
	s.FailNext(503)
	s.Intercept(func(_ http.ResponseWriter, r *http.Request, next http.Handler) {
		s.Intercept(nil)
		next.ServeHTTP(httptest.NewRecorder(), r)
		panic(http.ErrAbortHandler)
	})
	for want := int64(1); want <= 2; want++ {
		if a := run(t, h, "orders", client.MutationOptions{}); a.Generation != want {
			t.Fatalf("generation = %d, want %d", a.Generation, want)
		}
	}
	a := run(t, h, "orders", client.MutationOptions{IdempotencyKey: "mine"})
	if again := run(t, h, "orders", client.MutationOptions{IdempotencyKey: "mine"}); again.IntentID != a.IntentID {
		t.Fatalf("replay returned intent %s, want %s", again.IntentID, a.IntentID)
	}
}

func TestGenerationPrecondition(t *testing.T) {
	_, h := hubServer(t)
	zero, one := int64(0), int64(1)
	run(t, h, "orders", client.MutationOptions{IfGeneration: &zero})
	run(t, h, "orders", client.MutationOptions{IfGeneration: &one})
	_, err := h.SetDesiredState(t.Context(), "edge", "orders", hubv1.DesiredState{State: hubv1.StateStopped}, client.MutationOptions{IfGeneration: &one})
	var e *client.Error
	if !client.IsGenerationConflict(err) || !errors.As(err, &e) || e.Code != http.StatusPreconditionFailed ||
		e.CorrelationID == "" || !strings.Contains(string(e.Details), `"current_generation":2`) {
		t.Fatalf("%v: %+v", err, e)
	}
}

func TestListsSpanPages(t *testing.T) {
	s, h := hubServer(t)
	for i := range 230 {
		addNode(t, s, fmt.Sprintf("n-%03d", i))
	}
	nodes, err := h.Nodes(t.Context())
	if err != nil || len(nodes) != 231 || nodes[230].NodeID != "n-229" {
		t.Fatalf("%d nodes: %v", len(nodes), err)
	}
	for range 5 {
		run(t, h, "orders", client.MutationOptions{})
	}
	ops, err := h.Operations(t.Context(), client.OperationFilter{Node: "edge", State: string(hubv1.IntentAccepted)}, 3)
	if err != nil || len(ops) != 1 || ops[0].Generation != 5 {
		t.Fatalf("%+v: %v", ops, err)
	}
	if ops, err = h.Operations(t.Context(), client.OperationFilter{Resource: "orders"}, 3); err != nil || len(ops) != 3 || ops[0].Generation != 5 {
		t.Fatalf("%+v: %v", ops, err)
	}
}

// Deleting a node between two pages must not hide another node.
func TestHubListUnderConcurrentDeletion(t *testing.T) {
	s, h := hubServer(t)
	for i := range 150 {
		addNode(t, s, fmt.Sprintf("n-%03d", i))
	}
	s.Intercept(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if r.URL.Query().Get("page") == "2" {
			s.Intercept(nil)
			servertest.Remove(t, s, hub.Nodes, "n-000")
		}
		next.ServeHTTP(w, r)
	})
	nodes, err := h.Nodes(t.Context())
	if err != nil || len(nodes) != 150 {
		t.Fatalf("%d nodes: %v", len(nodes), err)
	}
}

func TestPublishAndValidateConfig(t *testing.T) {
	_, h := hubServer(t)
	bad, good := processConfig("command: /bin/true\nunknown: 1"), processConfig("command: /bin/false")
	_, err := h.PublishConfig(t.Context(), bad, client.MutationOptions{})
	if lints := client.Lints(err); len(lints) != 1 || lints[0].Line != 2 {
		t.Errorf("Lints = %+v, want one on line 2", lints)
	}
	v, err := h.ValidateConfig(t.Context(), bad)
	if err != nil || v.Valid || len(v.Lints) != 1 {
		t.Fatalf("%+v: %v", v, err)
	}
	first, err := h.PublishConfig(t.Context(), good, client.MutationOptions{})
	if err != nil {
		t.Fatal(err)
	}
	if again, err := h.PublishConfig(t.Context(), good, client.MutationOptions{}); err != nil || again.ConfigVersion != first.ConfigVersion {
		t.Fatalf("%+v: %v", again, err)
	}
	if got, err := h.Config(t.Context(), first.ConfigVersion); err != nil || got.Content != good.Content {
		t.Fatalf("%+v: %v", got, err)
	}
}

// watchStreams follows a watch in the background.
func watchStreams(ctx context.Context, h client.Hub, o client.StreamWatch) <-chan string {
	out := make(chan string, 100)
	go func() {
		defer close(out)
		for e, err := range h.Watch(ctx, o) {
			switch {
			case err != nil:
				out <- "error"
			case e.Type == meta.Bookmark:
				out <- e.Type
			default:
				out <- e.Type + " " + e.Object.StreamID + " " + string(e.Object.Convergence)
			}
		}
	}()
	return out
}

func expect(t *testing.T, events <-chan string, want ...string) {
	t.Helper()
	for _, w := range want {
		if got := wait.Receive(t, w, events); got != w {
			t.Fatalf("%q, expected %q", got, w)
		}
	}
}

func TestStreamWatchReconnects(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s, h := hubServer(t)
		run(t, h, "orders", client.MutationOptions{})
		events := watchStreams(t.Context(), h, client.StreamWatch{Node: "edge"})
		expect(t, events, "ADDED orders pending", "BOOKMARK")
		converge(t, s, "orders")
		expect(t, events, "MODIFIED orders in_sync")
		s.CancelRequests()
		run(t, h, "other", client.MutationOptions{})
		expect(t, events, "ADDED other pending")
		missChanges(t, s, func() { converge(t, s, "other") })
		expect(t, events, "MODIFIED orders in_sync", "MODIFIED other in_sync", "BOOKMARK")
	})
}

func TestStreamWatchWithFilter(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s, h := hubServer(t)
		run(t, h, "orders", client.MutationOptions{})
		run(t, h, "other", client.MutationOptions{})
		events := watchStreams(t.Context(), h, client.StreamWatch{Convergence: hubv1.ConvergencePending})
		expect(t, events, "ADDED orders pending", "ADDED other pending", "BOOKMARK")
		converge(t, s, "orders")
		expect(t, events, "DELETED orders in_sync")
		missChanges(t, s, func() { converge(t, s, "other") })
		expect(t, events, "DELETED other pending", "BOOKMARK")
	})
}
