package bento_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/google/go-cmp/cmp"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestFailingSinkIsAProblemUntilItRecovers(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	var authorized atomic.Bool
	sink := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if !authorized.Load() {
			w.WriteHeader(http.StatusUnauthorized)
		}
	}))
	t.Cleanup(sink.Close)
	n.secrets["token"] = "t0ps3cret"
	r := n.observe(`
logger: {level: "OFF"}
input:
  generate: {mapping: "root = {}", interval: 1h}
output:
  switch:
    cases:
      - {check: "false", output: {drop: {}}}
      - output:
          retry:
            output:
              http_client: {url: "` + sink.URL + `/?token=${secret:token}", retries: 0}
`)
	const path = "output.switch.cases.1.output.retry.output"
	p := r.problem()
	if p.Code != hubv1.CodeComponentFailing || !strings.HasPrefix(p.Message, path+" (http_client): ") || !strings.Contains(p.Message, "401") {
		t.Errorf("problem = %+v", p)
	}
	if h, _ := r.health(); h.Delivered || !r.component("output.switch.cases.0.output").Healthy {
		t.Errorf("health = %+v, metrics = %+v", h, r.Metrics())
	}
	authorized.Store(true)
	r.await("recovery", func(h engine.Health) bool { return h == engine.Health{Delivered: true} })
	c := r.component(path)
	if !c.Healthy || c.Messages != 1 || c.Errors == 0 || !strings.Contains(c.LastError, "401") || c.Label != "" {
		t.Errorf("component = %+v", c)
	}
	if text := p.Message + c.LastError; strings.Contains(text, "t0ps3cret") {
		t.Errorf("a secret leaked: %s", text)
	}
}

func TestBentoLogsWhatTheMonitorExpects(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	r := n.observe("logger: {level: DEBUG}\ninput: {generate: {mapping: 'root = {}', count: 1}}\noutput: {fallback: [{reject: no}, {drop: {}}]}")
	n.ended(r)
	for _, text := range []string{"Attempting to write ", "Rejecting message: ", "Waiting for pending acks "} {
		if !strings.Contains(n.log.String(), "DEBUG "+text) {
			t.Errorf("Bento no longer logs %q", text)
		}
	}
}

func TestIdleOutputWithWrongPortIsAProblem(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	r := n.observe(`
input:
  generate: {mapping: "root = deleted()", interval: 1h}
output:
  resource: sink
output_resources:
  - label: sink
    http_client: {url: "http://` + freeAddress(t) + `/"}
`)
	if p := r.problem(); p.Code != hubv1.CodeDisconnected || !strings.HasPrefix(p.Message, "output_resources.0 (http_client, label sink): dial tcp") {
		t.Errorf("problem = %+v", p)
	}
	wait.Until(t, "the output is disconnected", func() (hubv1.ComponentHealth, bool) {
		c := r.component("output_resources.0")
		return c, c.Connected != nil && !*c.Connected
	})
}

func TestKafkaInputWithFailingHandshakeIsAProblem(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			conn.Close()
		}
	}()
	r := newNode(t).observe(`input: {kafka_franz: {seed_brokers: ["` + listener.Addr().String() + `"], topics: [a], consumer_group: g}}` + "\n" + dropOutput)
	if p := r.problem(); !strings.HasPrefix(p.Message, "input (kafka_franz): connection initialization failed: ") {
		t.Errorf("problem = %+v", p)
	}
}

func TestStdinIsEmpty(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	r := n.start("input: {stdin: {}}\n" + dropOutput)
	if n.ended(r); r.Err() != nil || r.Metrics().InputMessages != 0 {
		t.Errorf("failure = %+v, metrics = %+v", r.Err(), r.Metrics())
	}
}

func TestFiniteJobReportsEveryComponent(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	r := n.observe(`
input:
  sequence:
    inputs:
      - generate: {mapping: "root = {}", count: 1, interval: ""}
      - generate: {mapping: "root = {}", count: 2, interval: ""}
pipeline:
  processors:
    - mapping: root = throw("bad")
    - resource: clear
processor_resources:
  - {label: clear, catch: []}
output:
  broker:
    outputs:
      - drop: {}
      - {label: second, drop: {}}
`)
	n.ended(r)
	if h, recoveries := r.health(); r.Err() != nil || h != (engine.Health{Delivered: true}) || recoveries > 0 {
		t.Errorf("failure = %+v, health = %+v, recoveries = %d", r.Err(), h, recoveries)
	}
	var got []string
	for _, c := range r.Metrics().Components {
		got = append(got, fmt.Sprintln(c.Path, c.Label, c.Kind, c.Type, c.Healthy, c.Messages, c.Errors, strings.HasSuffix(c.LastError, "bad")))
	}
	want := []string{
		"input.sequence.inputs.0  input generate true 1 0 false\n",
		"input.sequence.inputs.1  input generate true 2 0 false\n",
		"output.broker.outputs.0  output drop true 3 0 false\n",
		"output.broker.outputs.1 second output drop true 3 0 false\n",
		"pipeline.processors.0  processor mapping true 3 3 true\n",
		"processor_resources.0 clear processor catch true 3 0 false\n",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("components (-want +got):\n%s", diff)
	}
}

func TestJobWhoseInputFailsDoesNotComplete(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	path := filepath.Join(t.TempDir(), "in")
	if err := os.WriteFile(path, []byte("{} ] {}"), 0o600); err != nil {
		t.Fatal(err)
	}
	r := n.observe(`{input: {file: {paths: ["` + path + `"], scanner: {json_documents: {}}}}, output: {drop: {}}}`)
	n.ended(r)
	if f := r.Err(); f == nil || f.Code != "input_failed" || !strings.Contains(f.Message, "invalid character") {
		t.Errorf("failure = %+v", f)
	}
}

func TestJobThatLosesMessagesDoesNotComplete(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "in")
	if err := os.WriteFile(path, []byte("a\nb\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	// The first write of the last line fails, after the input has ended.
	const sink = `{http_client: {url: "%s", retries: 0, timeout: 1m}}`
	for output, want := range map[string]string{
		sink:                              "output_failed",
		"{retry: {output: " + sink + "}}": "",
		"{broker: {outputs: [" + sink + ", {drop: {}}]}}": "",
		"{fallback: [" + sink + ", {drop: {}}]}":          "",
	} {
		n := newNode(t)
		var failed atomic.Bool
		inputEnded := make(chan struct{})
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
			if body, _ := io.ReadAll(req.Body); strings.Contains(string(body), "b") && !failed.Swap(true) {
				<-inputEnded
				w.WriteHeader(http.StatusUnauthorized)
			}
		}))
		t.Cleanup(server.Close)
		r := n.observe(fmt.Sprintf("logger: {level: DEBUG}\ninput: {file: {paths: [%q]}}\noutput: "+output, path, server.URL))
		wait.Until(t, "the input has ended", func() (string, bool) {
			return n.log.String(), strings.Contains(n.log.String(), "Waiting for pending acks ")
		})
		close(inputEnded)
		n.ended(r)
		if f := r.Err(); (f == nil) != (want == "") || f != nil && (f.Code != want || !strings.Contains(f.Message, "401")) {
			t.Errorf("%s: failure = %+v, want %q", output, f, want)
		}
	}
}
