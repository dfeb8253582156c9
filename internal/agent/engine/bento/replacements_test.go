package bento_test

import (
	"fmt"
	"io"
	"math"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/bento"
	"freehold.dev/freehold/internal/testkit/wait"
)

// runJob runs a finite pipeline to completion.
func (n *node) runJob(content string) hubv1.Metrics {
	n.t.Helper()
	r := n.start(content)
	n.ended(r)
	if f := r.Err(); f != nil {
		n.t.Fatalf("the job failed: %+v", f)
	}
	return r.Metrics()
}

func awaitContent(t *testing.T, path, want string) {
	t.Helper()
	wait.Until(t, "the output is "+want, func() (string, bool) {
		data, _ := os.ReadFile(path)
		return string(data), string(data) == want
	})
}

func TestFileTailResumes(t *testing.T) {
	t.Parallel()
	n, dir := newNode(t), t.TempDir()
	log, out := filepath.Join(dir, "app.log"), filepath.Join(dir, "out")
	start := func(content string) *observed {
		r := n.observe(content)
		n.ready(r)
		return r
	}
	write := func(line string) {
		f, err := os.OpenFile(log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		fmt.Fprintln(f, line)
	}
	input := fmt.Sprintf("file_tail: {path: %q, start_position: end, poll_interval: 10ms}", log)
	output := fmt.Sprintf("\noutput: {file: {path: %q}, processors: [mapping: 'root = content().string() + @file_tail_position']}", out)

	write("x")
	r := start("input: {" + input + "}\noutput: {reject: down}")
	write("a")
	wait.Until(t, "the line is rejected", func() (hubv1.Metrics, bool) { return r.Metrics(), r.Metrics().Errors > 0 })
	n.kill(r.Run)
	write("b")
	os.Rename(log, log+".1")
	write("c")
	r = start("input: {resource: app}\ninput_resources: [{label: app, " + input + "}]" + output)
	awaitContent(t, out, "a4\nb6\nc2\n")
	n.stop(r)

	write("d")
	r = start(fmt.Sprintf("input: {broker: {inputs: [file_tail: {path: %q}, %s]}}", filepath.Join(dir, "other"), input) + output)
	awaitContent(t, out, "a4\nb6\nc2\nd4\n")
	n.stop(r)

	os.Remove(log)
	write("e")
	r = start("input: {" + input + "}" + output)
	awaitContent(t, out, "a4\nb6\nc2\nd4\ne2\n")
	r.awaitProblem("messages_failing input (file_tail): lines may be lost")
	n.stop(r)
	if c := r.Metrics().Components[0]; c.Errors != 1 || !strings.Contains(c.LastError, "lines may be lost") {
		t.Errorf("input after a loss = %+v", c)
	}
}

func TestMetricProcessors(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	n.secrets["token"] = "hunter-2"
	m := n.runJob(`
input: {generate: {count: 100, batch_size: 10, interval: "", mapping: root.n = counter()}}
pipeline:
  processors:
    - metric: {type: counter, name: output_sent}
    - metric: {type: counter_by, name: a.total, value: "0.5", labels: {key: "${secret:token}\n", empty: ""}}
    - metric: {type: counter_by, name: huge, value: "1e308"}
    - metric: {type: gauge, name: celsius, value: '${! if this.n == 100 { "NaN" } else { -1.5 } }'}
    - metric: {type: timing, name: took, value: '${! this.n * 1000000000 }'}
output: {drop: {}}`)
	want := hubv1.CustomMetrics{Series: []hubv1.Series{
		{Name: "a_total", Type: "counter", Value: 50, Labels: map[string]string{"key": "••• "}},
		{Name: "celsius", Type: "gauge", Value: -1.5},
		{Name: "huge", Type: "counter", Value: math.MaxFloat64},
		{Name: "output_sent", Type: "counter", Value: 100},
		{Name: "took", Type: "timing", Value: 5050, Timing: hubv1.Timing{Count: 100, P50: 50, P90: 90, P99: 99}},
	}}
	if diff := cmp.Diff(want, m.Custom); diff != "" || m.OutputMessages != 100 {
		t.Errorf("%d messages; series (-want +got):\n%s", m.OutputMessages, diff)
	}
}

func TestMetricCardinalityIsLimited(t *testing.T) {
	t.Parallel()
	for padding, want := range map[string]int{"": hubv1.MaxStreamSeries, strings.Repeat("<", 500): 57} {
		metric := func(name string) string {
			return fmt.Sprintf("metric: {type: counter, name: %s, labels: {id: '${! this.n }%s'}},", name, padding)
		}
		m := newNode(t).runJob(`
input: {generate: {count: 500, batch_size: 500, interval: "", mapping: root.n = counter()}}
pipeline: {processors: [` + metric("a") + metric("b") + metric("c") + `]}
output: {drop: {}}`)
		if got := m.Custom.Series; len(got) != want || m.Custom.DroppedUpdates != int64(1500-want) || got[want/2].Name != "b" || len(m.Components) != 5 {
			t.Errorf("%d series, want %d; %d dropped; %d components", len(got), want, m.Custom.DroppedUpdates, len(m.Components))
		}
	}
}

func TestOpenSearchRejectsWhatIsNotConfirmed(t *testing.T) {
	t.Parallel()
	for response, rejected := range map[string]string{
		`{"items": [{"index": {"status": 201}}, {"index": {"status": 429}}]}`: "1\n2\n",
		`{}`: "0\n1\n2\n",
	} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Method != http.MethodPost {
				return // a health check
			}
			body, _ := io.ReadAll(r.Body)
			const item = `{"index":{"_id":"%d","_index":"i","pipeline":"p"}}` + "\n{}\n"
			if _, password, _ := r.BasicAuth(); string(body) != fmt.Sprintf(item+item, 0, 2) || password != "x" {
				t.Errorf("body = %s, password = %q", body, password)
			}
			io.WriteString(w, response)
		}))
		t.Cleanup(server.Close)
		out := filepath.Join(t.TempDir(), "out")
		newNode(t).runJob(fmt.Sprintf(`
input: {generate: {count: 3, batch_size: 3, interval: "", mapping: 'meta id = counter() - 1'}}
pipeline: {processors: [mapping: 'root = ["{\n}", "{}\n{\"delete\": {}}", "{}"].index(@id)']}
output:
  fallback:
    - opensearch: {urls: [%q], index: i, action: index, id: '${! @id }', pipeline: p, basic_auth: {enabled: true, username: u, password: x}}
    - {file: {path: %q}, processors: [mapping: root = @id]}`, server.URL, out))
		awaitContent(t, out, rejected)
	}
}

func TestResourceDocuments(t *testing.T) {
	t.Parallel()
	n, out := newNode(t), filepath.Join(t.TempDir(), "out")
	n.variables = map[string]string{"OUT": out}
	n.runJob(`
input: {generate: {count: 1, mapping: root = "x"}, processors: [resource: a, resource: b]}
output: {resource: sink}
processor_resources: [{label: a, mapping: root = content().string() + "a"}]
--- # an empty file
---
shared: &b {mapping: root = content().string() + "b"}
processor_resources: [{label: b, <<: *b}]
tests: []
---
{"output_resources": [{"label": "sink", "file": {"path": "${OUT}"}}]}`)
	awaitContent(t, out, "xab\n")
}

func TestLintOfResourceDocuments(t *testing.T) {
	const pipeline = "input: {file_tail: {path: /a}}\noutput: {drop: {}}\ncache_resources: [{label: c, memory: {}}]\n---\n"
	for document, want := range map[string]string{
		"cache_resources: [{label: c, memory: {}}]":        "line 3",
		"cache_resources: [{label: d, memory: {oops: 1}}]": "oops",
		"cache_resources: {}":                              "must be a list",
		"cache_resources: a: b":                            "invalid YAML",
		"output_resources: [{label: d, mongodb: {url: 'mongodb://a', database: a, collection: a, write_concern: {w: 0}}}]": "unacknowledged",
		"- a":                "must be an object",
		"output: {drop: {}}": "output is not allowed",
		"input_resources: [{label: d, file_tail: {path: /./a}}]":                                                          "already tailed",
		"input_resources: [{label: d, file_tail: {path: /b, poll_interval: 0s}}]":                                         "must be positive",
		"processor_resources: [{label: d, metric: {type: counter, name: a, labels: {a.b: c, a_b: c}}}]":                   "exported as a_b",
		"output_resources: [{label: d, sql_raw: {driver: postgres, dsn: target_session_attrs=prefer-standby, query: a}}]": "prefer-standby",
		"output_resources: [{label: d, opensearch: {urls: [a], index: a, action: index, id: a, aws: {enabled: true}}}]":   "aws.enabled",
		"output_resources: [{label: d, elasticsearch: {}}]":                                                               "opensearch",
	} {
		if lints := bento.Lint(pipeline + document); len(lints) != 1 || lints[0].Line != 5 || !strings.Contains(lints[0].Message, want) {
			t.Errorf("%s: lints = %+v, want %q in line 5", document, lints, want)
		}
	}
}
