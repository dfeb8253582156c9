//go:build integration

package main

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/hubtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// deploy starts generation 1 of a stream, whose config version has the same name.
func deploy(t *testing.T, h *hubtest.Hub, name string, engine hubv1.Engine, content string) {
	t.Helper()
	h.Publish(name, engine, content)
	if a := h.AwaitAttempt(h.Send(name, 1, hubv1.StateRunning, name, "")); a.State != hubv1.AttemptSucceeded {
		t.Fatalf("%s: %+v", name, a.Failure)
	}
}

// script returns the config of a shell script that runs in dir. fields are more lines of YAML.
func script(dir, text string, fields ...string) string {
	args, _ := json.Marshal([]string{"-c", text})
	return fmt.Sprintf("command: sh\nargs: %s\nworkdir: %s\nready_after: 10ms\n%s", args, dir, strings.Join(fields, "\n"))
}

// restart starts an agent and returns it with the streams of its first report.
func restart(t *testing.T, h *hubtest.Hub, binary, data string) (*agentProcess, map[string]agentv1.StreamReport) {
	t.Helper()
	boot := h.Boot()
	p := startBinary(t, binary, data)
	h.AwaitBoot(boot + 1)
	streams := map[string]agentv1.StreamReport{}
	for _, s := range h.FirstReport() {
		streams[s.StreamID] = s
	}
	return p, streams
}

// install replaces the file at path with a new copy of the agent.
func install(t *testing.T, path string) {
	t.Helper()
	// A concurrent fork would inherit the open file, and make it busy.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	from, err := os.Open(executable(t))
	must(t, err)
	defer from.Close()
	to, err := os.OpenFile(path+".new", os.O_WRONLY|os.O_CREATE, 0o700)
	must(t, err)
	_, err = io.Copy(to, from)
	must(t, err)
	must(t, to.Close())
	must(t, os.Rename(path+".new", path))
}

// sink collects the bodies of requests.
type sink struct {
	*httptest.Server
	mu     sync.Mutex
	bodies []string
}

// newSink returns a sink that responds once gate is closed.
func newSink(t *testing.T, gate <-chan struct{}) *sink {
	s := &sink{}
	s.Server = httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		s.mu.Lock()
		s.bodies = append(s.bodies, string(body))
		s.mu.Unlock()
		if gate != nil {
			select {
			case <-gate:
			case <-t.Context().Done():
			}
		}
	}))
	t.Cleanup(s.Close)
	return s
}

func (s *sink) get() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.bodies)
}

func (s *sink) untilMore(t *testing.T) {
	t.Helper()
	before := len(s.get())
	wait.Until(t, "more messages arrive", func() (int, bool) { return len(s.get()), len(s.get()) > before+2 })
}

// counting returns a pipeline that posts count consecutive numbers, or endless ones if count is 0.
func (s *sink) counting(count int) string {
	return fmt.Sprintf("input: {generate: {count: %d, interval: 20ms, mapping: 'root = counter()'}}\n"+
		"output: {http_client: {url: '%s', max_in_flight: 1, timeout: 1h}}", count, s.URL)
}

func untilFile(t *testing.T, path string) string {
	t.Helper()
	return wait.Until(t, path+" is written", func() (string, bool) {
		raw, _ := os.ReadFile(path)
		return string(raw), len(raw) > 0
	})
}

func TestStreamsOutliveTheAgent(t *testing.T) {
	t.Parallel()
	h, data := enrolled(t)
	dir, binary, out := t.TempDir(), filepath.Join(t.TempDir(), "freehold-agent"), newSink(t, nil)
	install(t, binary)
	p := startBinary(t, binary, data)
	deploy(t, h, "program", hubv1.EngineProcess, content(t, dir))
	deploy(t, h, "pipeline", hubv1.EngineBenthos, out.counting(0))
	deploy(t, h, "stuck", hubv1.EngineProcess, script(dir,
		"trap 'echo yes >draining' TERM; echo $$ >>stuck; until [ -e drained ]; do sleep 0.05; done; rm drained", "stop_timeout: 1h", "restart: never"))
	pid, stuck := untilProgramRuns(t, dir), untilFile(t, filepath.Join(dir, "stuck"))
	h.Publish("next", hubv1.EngineProcess, script(dir, "echo yes >replaced; exec sleep 600"))
	h.Send("stuck", 2, hubv1.StateRunning, "next", "")
	untilFile(t, filepath.Join(dir, "draining"))

	uptime := 0.0
	for i, signal := range []syscall.Signal{unix.SIGTERM, unix.SIGKILL, unix.SIGINT} {
		if i == 2 {
			install(t, binary)
		}
		if err := p.end(t, signal); err != nil && signal != unix.SIGKILL {
			t.Fatalf("after %v, the agent ended with %v", signal, err)
		}
		out.untilMore(t)
		// The first report waits only three seconds for the adoption, which a busy machine can exceed.
		p, _ = restart(t, h, binary, data)
		for name, want := range map[string]hubv1.State{"program": hubv1.StateRunning, "pipeline": hubv1.StateRunning, "stuck": hubv1.StateStopping} {
			s := h.AwaitStream(name, "to be adopted", func(s agentv1.StreamReport) bool { return s.State != hubv1.StateStarting })
			if s.State != want || s.Error != nil {
				t.Fatalf("after %v, the report has %+v, want %s", signal, s, want)
			}
		}
		m := h.AwaitStream("program", "to have metrics", func(s agentv1.StreamReport) bool { return s.Metrics != nil }).Metrics
		if got := programPID(t, dir); got != pid || m.UptimeSeconds <= uptime || m.MemoryBytes <= 0 {
			t.Fatalf("after %v: PID %d, want %d; metrics %+v", signal, got, pid, m)
		}
		uptime = m.UptimeSeconds
	}
	for i, body := range out.get() {
		if body != strconv.Itoa(i+1) {
			t.Fatalf("message %d is %q", i+1, body)
		}
	}

	// The stuck stream is replaced once it has drained. Its exit status 0 is not a completion.
	if _, err := os.Stat(filepath.Join(dir, "replaced")); err == nil || untilFile(t, filepath.Join(dir, "stuck")) != stuck {
		t.Error("the stuck stream ran twice")
	}
	must(t, os.WriteFile(filepath.Join(dir, "drained"), nil, 0o600))
	untilFile(t, filepath.Join(dir, "replaced"))
	h.AwaitAttempt(h.Send("program", 2, hubv1.StateStopped, "program", ""))
	if programPID(t, dir) != 0 {
		t.Error("the adopted program was not stopped")
	}
}
