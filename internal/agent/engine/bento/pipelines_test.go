package bento_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/bento"
	"freehold.dev/freehold/internal/agent/engine/supervise"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestFileToFileFinishesWithEveryLine(t *testing.T) {
	n := newNode(t)
	dir := t.TempDir()
	from, to := filepath.Join(dir, "in"), filepath.Join(dir, "out")
	var lines strings.Builder
	for i := range 1000 {
		fmt.Fprintf(&lines, "line-%d\n", i)
	}
	if err := os.WriteFile(from, []byte(lines.String()), 0o600); err != nil {
		t.Fatal(err)
	}
	r := n.start(`
input:
  file: {paths: ["` + from + `"]}
pipeline:
  threads: 1
  processors:
    - mapping: root = content().uppercase() + " ${FREEHOLD_STREAM}"
output:
  file: {path: "` + to + `", codec: lines}
`)
	n.ended(r)
	if f := r.Err(); f != nil {
		t.Fatalf("failure = %+v", f)
	}
	got, err := os.ReadFile(to)
	if err != nil {
		t.Fatal(err)
	}
	want := strings.ReplaceAll(strings.ToUpper(lines.String()), "\n", " orders\n")
	if string(got) != want {
		t.Errorf("%d bytes arrived, want %d", len(got), len(want))
	}
	if m := r.Metrics(); m.InputMessages != 1000 || m.OutputMessages != 1000 || m.Errors != 0 || m.LagMessages != -1 || m.CPUSeconds <= 0 {
		t.Errorf("metrics = %+v", m)
	}
}

// receiver counts request bodies and fails every third request.
type receiver struct {
	mu       sync.Mutex
	requests int
	bodies   map[string]int
}

func (r *receiver) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	body, _ := io.ReadAll(req.Body)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.requests++
	if r.requests%3 == 0 {
		http.Error(w, "not now", http.StatusServiceUnavailable)
		return
	}
	if r.bodies == nil {
		r.bodies = map[string]int{}
	}
	r.bodies[string(body)]++
}

func (r *receiver) distinct() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.bodies)
}

func httpPipeline(listen, to string) string {
	return `
input:
  http_server: {address: "` + listen + `", path: /post}
output:
  http_client: {url: "` + to + `", verb: POST, retry_period: 10ms, max_retry_backoff: 50ms, retries: 100}
`
}

func TestHTTPRespondsAfterDelivery(t *testing.T) {
	n := newNode(t)
	var got receiver
	target := httptest.NewServer(&got)
	defer target.Close()
	address := freeAddress(t)
	r := n.start(httpPipeline(address, target.URL))
	n.ready(r)
	input := apitest.Client{T: t, URL: "http://" + address}
	delivered := 0
	wait.NoError(t, "50 messages are delivered", func() error {
		for delivered < 50 {
			response, err := input.Try(http.MethodPost, "/post", "message "+strconv.Itoa(delivered), "Content-Type", "text/plain")
			if err != nil {
				return err
			}
			if response.Status != http.StatusOK {
				return fmt.Errorf("message %d: status %d", delivered, response.Status)
			}
			delivered++
			if got.distinct() != delivered {
				t.Fatalf("%d messages arrived when %d were confirmed", got.distinct(), delivered)
			}
		}
		return nil
	})
	n.stop(r)
	if got.distinct() != 50 {
		t.Errorf("%d messages arrived, want 50", got.distinct())
	}
}

func TestStreamIsNotReadyBeforeItIsConnected(t *testing.T) {
	n := newNode(t)
	r := n.start(`
input:
  nats_jetstream: {urls: ["nats://` + freeAddress(t) + `"], subject: orders, durable: d}
output:
  drop: {}
`)
	wait.Until(t, "a failed connection", func() (*testkit.RunLog, bool) { return &n.log, strings.Contains(n.log.String(), "Failed to connect") })
	select {
	case <-r.Ready():
		t.Error("ready without a server")
	default:
	}
	n.stop(r)
}

func TestCrashIsIsolated(t *testing.T) {
	n := newNode(t)
	r := n.start(`
input:
  generate: {mapping: "root = {}", interval: 10ms}
pipeline:
  processors:
    - command: {name: sh, args_mapping: 'root = ["-c", "kill -ABRT $PPID"]'}
output:
  drop: {}
`)
	n.ended(r)
	if f := r.Err(); f == nil || f.Class != hubv1.ClassTransient || f.Code != "crashed" {
		t.Errorf("failure = %+v", f)
	}
}

func TestSlowSupervisorIsATimeout(t *testing.T) {
	silent, err := supervise.New(supervise.Config{Command: []string{"/bin/sh", "-c", "exec sleep 601"}, Dir: t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}
	n := newNode(t, func(c *bento.Config) { c.Supervisor = silent })
	ctx, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	_, err = n.engine.Start(ctx, n.spec("input: {generate: {mapping: 'root = {}'}}\noutput: {drop: {}}"))
	var failed *engine.Error
	if !errors.As(err, &failed) || failed.Failure.Class != hubv1.ClassTimeout || failed.Failure.Code != hubv1.CodeStartFailed {
		t.Errorf("error = %#v, want a start that timed out", err)
	}
}

func TestInvalidConfig(t *testing.T) {
	n := newNode(t)
	for content, want := range map[string]hubv1.Failure{
		"input: {}": {Class: hubv1.ClassConfigRejected, Code: "invalid_config", Message: "line 1"},
		"input: {generate: {mapping: 'root = {}'}}\noutput: {sql_raw: {driver: postgres, dsn: '${secret:none}', query: x, args_mapping: 'root = []'}}": {
			Class: hubv1.ClassTransient, Code: "secret_missing", Message: "none"},
	} {
		for name, call := range map[string]func() error{
			"check": func() error { return n.engine.Check(context.Background(), n.spec(content)) },
			"start": func() error { _, err := n.engine.Start(context.Background(), n.spec(content)); return err },
		} {
			var failed *engine.Error
			if err := call(); !errors.As(err, &failed) || failed.Failure.Class != want.Class || failed.Failure.Code != want.Code ||
				!strings.Contains(failed.Failure.Message, want.Message) {
				t.Errorf("%s %s: %v", name, content, err)
			}
		}
	}
	// Errors found while constructing components are reported by the run.
	r := n.start("input: {generate: {mapping: 'root = {}'}}\noutput: {broker: {outputs: []}}")
	n.ended(r)
	if f := r.Err(); f == nil || f.Class != hubv1.ClassConfigRejected {
		t.Errorf("failure = %+v", f)
	}
}
