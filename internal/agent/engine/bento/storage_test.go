package bento_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/streamstate"
)

// table is an HTTP sink that, like a database, takes the lines of a request all or none.
type table struct {
	url string

	mu sync.Mutex
	// down makes every request fail, and invalid those that contain it.
	down    bool
	invalid string
	rows    []string
}

func newTable(t *testing.T, down bool, invalid string) *table {
	s := &table{down: down, invalid: invalid}
	server := httptest.NewServer(s)
	t.Cleanup(server.Close)
	s.url = server.URL
	return s
}

func (s *table) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	rows := strings.Fields(string(body))
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.down:
		w.WriteHeader(http.StatusServiceUnavailable)
	case slices.Contains(rows, s.invalid):
		http.Error(w, "connection refused by "+s.invalid, http.StatusBadRequest) // must not pass for an outage
	default:
		s.rows = append(s.rows, rows...)
	}
}

func (s *table) output(fields string) string {
	return fmt.Sprintf("{http_client: {url: %q, retries: 0, timeout: 10m, %s}}", s.url, fields)
}

func (s *table) recover() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.down = false
}

// expect checks the number of distinct rows.
func (s *table) expect(t *testing.T, want int) {
	t.Helper()
	s.mu.Lock()
	defer s.mu.Unlock()
	if got := slices.Compact(slices.Sorted(slices.Values(s.rows))); len(got) != want {
		t.Errorf("%d rows, want %d: %v", len(got), want, got)
	}
}

func (n *node) store() *streamstate.Store {
	n.t.Helper()
	s, err := streamstate.Open(n.stateDir)
	if err != nil {
		n.t.Fatal(err)
	}
	n.t.Cleanup(func() { s.Close() })
	return s
}

func (n *node) deadLetters() []streamstate.DeadLetter {
	n.t.Helper()
	letters, err := n.store().DeadLetters(0, 100)
	if err != nil {
		n.t.Fatal(err)
	}
	return letters
}

// complete runs a job to its successful end.
func (n *node) complete(config string) hubv1.Metrics {
	n.t.Helper()
	r := n.observe(config)
	n.ended(r)
	if f := r.Err(); f != nil {
		n.t.Fatalf("the job failed: %+v", f)
	}
	return r.Metrics()
}

const (
	third   = `{"id":3}`
	noInput = "input: {stdin: {}}\n"
)

func TestOnlyTheBadMessageBecomesADeadLetter(t *testing.T) {
	t.Parallel()
	const batching = "batching: {count: 10, period: 20ms, processors: [{archive: {format: lines}}], "
	for name, c := range map[string]struct{ input, rest, sinkFields, stage string }{
		"refused":            {rest: "output: SINK", stage: "output (http_client)"},
		"input batch":        {input: "batch_size: 10", rest: processors("{archive: {format: lines}}") + "output: SINK", stage: "output (http_client)"},
		"output batch":       {rest: "buffer: {disk: {}}\noutput: SINK", sinkFields: batching + "}", stage: "output (http_client)"},
		"batch with a check": {rest: "buffer: {memory: {}}\noutput: SINK", sinkFields: batching + "check: this.id == 7}", stage: "output (http_client)"},
		"fan out":            {rest: "output: {broker: {outputs: [{drop: {}, processors: [{mutation: root.id = 0}]}, SINK]}}", stage: "output.broker.outputs.1 (http_client)"},
		"processor":          {input: "batch_size: 10", rest: processors(failThird) + "output: SINK", stage: "pipeline.processors.0 (mapping)"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n, sink := newNode(t), newTable(t, false, third)
			m := n.complete("dead_letters: {max_retries: 1}\ninput: {" + numbers(30, c.input) + "}\n" + strings.ReplaceAll(c.rest, "SINK", sink.output(c.sinkFields)))
			if *m.Flow != (hubv1.Flow{Received: 30, Delivered: 29, Failed: 1}) || m.Backlog.DeadLetters.Messages != 1 {
				t.Errorf("flow = %+v, backlog = %+v", m.Flow, m.Backlog)
			}
			sink.expect(t, 29)
			if visible := fmt.Sprint(n.log.String(), m.Components); strings.Contains(visible, third) {
				t.Errorf("the dead letter is visible to all: %s", visible)
			}
			if l := n.deadLetters(); len(l) != 1 || string(l[0].Message.Content) != third || l[0].Stage != c.stage || l[0].Attempts < 2 {
				t.Errorf("dead letters = %+v", l)
			}
		})
	}
}

func TestMessageThatVanishesOnRetryIsKept(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	skipHeader := processors("{mapping: 'root = if batch_index() == 0 { deleted() }'}", "{archive: {format: lines}}")
	n.complete("dead_letters: {max_retries: 0}\ninput: {" + numbers(3, "batch_size: 3") + "}\n" + skipHeader + "output: " + newTable(t, false, third).output(""))
	if l := n.deadLetters(); len(l) != 2 {
		t.Errorf("dead letters = %+v", l)
	}
}

func TestReplayPassesThroughTheNewVersion(t *testing.T) {
	t.Parallel()
	n, sink := newNode(t), newTable(t, false, third)
	n.complete("dead_letters: {max_retries: 0}\ninput: {" + numbers(5, "") + "}\noutput: " + sink.output(""))
	r := n.observe("input: {generate: {mapping: root = deleted(), interval: 1h}}\n" + processors("{mapping: root.id = this.id + 100}") + "output: " + sink.output(""))
	n.ready(r)
	if _, err := n.store().Replay(streamstate.Selection{All: true}); err != nil {
		t.Fatal(err)
	}
	r.awaitMetrics("the replay", func(m hubv1.Metrics) bool { return m.Flow.Delivered == 1 && m.Backlog == hubv1.Backlog{} })
	sink.expect(t, 5)
}

func TestBadMessageWithoutDeadLettersSuggestsThem(t *testing.T) {
	t.Parallel()
	r := newNode(t).observe("input: {" + numbers(5, "") + "}\noutput: " + newTable(t, false, third).output(""))
	if p := r.awaitProblem("component_failing output"); !strings.Contains(p.Message, "set dead_letters") {
		t.Errorf("problem = %+v", p)
	}
}

func TestFullBufferPausesTheInputDuringAnOutage(t *testing.T) {
	t.Parallel()
	n, sink := newNode(t), newTable(t, true, "")
	r := n.observe("buffer: {disk: {limit: 1KB}}\ndead_letters: {max_retries: 0}\ninput: {" + numbers(200, "") + "}\noutput: " + sink.output(""))
	r.awaitProblem("buffer_full buffer (disk) is full, so the input is paused: output (http_client)")
	if m := r.Metrics(); m.Backlog.Buffer.Bytes > 1000 || m.Backlog.Buffer.LimitBytes != 1000 || m.Flow.Received > 100 {
		t.Errorf("flow = %+v, backlog = %+v", m.Flow, m.Backlog)
	}
	sink.recover()
	n.ended(r)
	sink.expect(t, 200)
}

func TestOverloadedOpenSearchMakesNoDeadLetters(t *testing.T) {
	t.Parallel()
	var requests atomic.Int64
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodPost {
			return
		}
		switch requests.Add(1) {
		case 1:
			http.Error(w, `{"error":{"type":"circuit_breaking_exception"},"status":429}`, http.StatusTooManyRequests)
		case 2:
			fmt.Fprint(w, `{"items":[{"index":{"status":429,"error":{"type":"rejected_execution_exception"}}}]}`)
		default:
			fmt.Fprint(w, `{"items":[{"index":{"status":201}}]}`)
		}
	}))
	t.Cleanup(server.Close)
	m := newNode(t).complete("dead_letters: {max_retries: 0}\ninput: {" + numbers(1, "") + "}\n" +
		"output: {opensearch: {urls: ['" + server.URL + "'], index: i, action: index, id: a}}")
	if m.Flow.Delivered != 1 {
		t.Errorf("flow = %+v, components = %+v", m.Flow, m.Components)
	}
}

func TestFullDeadLettersHoldMessagesUntilAPurge(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	r := n.observe("dead_letters: {max_retries: 0, limit: 1KB}\noutput: {reject: no}\n" +
		`input: {generate: {mapping: 'root = range(0, 500)', count: 2, interval: ""}}`)
	r.awaitProblem("component_failing dead_letters: the limit")
	if _, err := n.store().Purge(streamstate.Selection{All: true}); err != nil {
		t.Fatal(err)
	}
	n.ended(r)
	if l := n.deadLetters(); len(l) != 1 || l[0].ID != 2 {
		t.Errorf("dead letters = %+v", l)
	}
}

func TestFinishEmptiesTheBufferUnlessTheSinkIsDown(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		buffer string
		down   bool
	}{
		"disk":   {buffer: "{disk: {}}"},
		"full":   {buffer: "{disk: {limit: 1KB}}"},
		"sqlite": {buffer: "{sqlite: {path: '${FREEHOLD_STATE_DIR}/a.db'}}"},
		"down":   {buffer: "{disk: {}}", down: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n, sink := newNode(t), newTable(t, c.down, "")
			r := n.observe("shutdown_timeout: 1h\ninput: {generate: {mapping: root = uuid_v4(), interval: 20ms}}\nbuffer: " + c.buffer +
				"\npipeline: {threads: 1, processors: [{sleep: {duration: 50ms}}]}\noutput: " + sink.output(""))
			r.awaitMetrics("a backlog", func(m hubv1.Metrics) bool { return m.Backlog.Buffer.Messages >= 10 })
			if err := r.Run.(engine.BufferedRun).Finish(t.Context()); err != nil {
				t.Fatal(err)
			}
			backlog, err := streamstate.Inspect(n.stateDir)
			if err != nil || backlog.Empty() == c.down {
				t.Errorf("backlog = %+v, %v", backlog, err)
			}
		})
	}
}

func TestBacklogSurvivesAnyChangeOfTheBuffer(t *testing.T) {
	t.Parallel()
	const (
		disk       = "{disk: {}}"
		sqlite     = "{sqlite: {path: '${FREEHOLD_STATE_DIR}/a.db'}}"
		moved      = "{sqlite: {path: '${FREEHOLD_STATE_DIR}/b.db'}}"
		compressed = "{sqlite: {path: '${FREEHOLD_STATE_DIR}/a.db', pre_processors: [{compress: {algorithm: gzip}}], post_processors: [{decompress: {algorithm: gzip}}]}}"
	)
	for name, c := range map[string]struct {
		before, after  string
		kill, stranded bool
	}{
		"crash":        {before: disk, after: disk, kill: true},
		"removed":      {before: disk, after: "{none: {}}"},
		"another path": {before: sqlite, after: moved},
		"to disk":      {before: sqlite, after: disk, kill: true},
		"unreadable":   {before: compressed, after: compressed, stranded: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n, sink := newNode(t), newTable(t, false, "")
			// A stop that waited for the output would take an hour.
			r := n.observe("shutdown_timeout: 1h\ninput: {" + numbers(300, "batch_size: 3") + "}\nbuffer: " + c.before +
				"\noutput: {socket: {network: tcp, address: '" + freeAddress(t) + "'}}")
			buffered := func(m hubv1.Metrics) bool { return m.Backlog.Buffer.Messages == 300 && m.Flow.Delivered == 0 }
			r.awaitMetrics("all are buffered", buffered)
			r.awaitProblem("disconnected")
			if c.kill {
				n.kill(r.Run)
			} else {
				n.stop(r)
			}
			if c.stranded {
				r := n.observe("input: {generate: {mapping: root = deleted(), interval: 1h}}\nbuffer: " + moved)
				r.awaitProblem("component_failing buffer: an earlier version")
				r.awaitMetrics("the backlog is visible", buffered)
				n.stop(r)
			}
			n.complete(noInput + "buffer: " + c.after + "\noutput: " + sink.output(""))
			sink.expect(t, 300)
			if backlog, err := streamstate.Inspect(n.stateDir); err != nil || backlog != (hubv1.Backlog{}) {
				t.Errorf("backlog = %+v, %v", backlog, err)
			}
		})
	}
}
