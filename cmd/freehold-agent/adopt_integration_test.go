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

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent"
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
		var streams map[string]agentv1.StreamReport
		p, streams = restart(t, h, binary, data)
		for name, want := range map[string]hubv1.State{"program": hubv1.StateRunning, "pipeline": hubv1.StateRunning, "stuck": hubv1.StateStopping} {
			if s := streams[name]; s.State != want || s.Error != nil {
				t.Fatalf("after %v, the first report has %+v, want %s", signal, s, want)
			}
		}
		m := streams["program"].Metrics
		if got := programPID(t, dir); got != pid || m == nil || m.UptimeSeconds <= uptime || m.MemoryBytes <= 0 {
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

func TestJobEndsWhileTheAgentIsDown(t *testing.T) {
	t.Parallel()
	for _, reboot := range []bool{false, true} {
		t.Run(fmt.Sprint("reboot=", reboot), func(t *testing.T) {
			t.Parallel()
			h, data := enrolled(t)
			gate := make(chan struct{})
			dir, out := t.TempDir(), newSink(t, gate)
			secret := filepath.Join(data, "secrets", "key")
			must(t, os.Mkdir(filepath.Dir(secret), 0o700))
			must(t, os.WriteFile(secret, []byte("hunter2"), 0o600))
			p := startAgent(t, data)
			deploy(t, h, "pipeline", hubv1.EngineBenthos, out.counting(3))
			deploy(t, h, "script", hubv1.EngineProcess, script(dir,
				"echo run >>runs; until [ -e gate ]; do sleep 0.05; done; echo the key is $KEY", "restart: on-failure", "env: {KEY: '${secret:key}'}"))
			_ = p.end(t, unix.SIGKILL)

			close(gate)
			must(t, os.WriteFile(secret, []byte("rotated"), 0o600))
			must(t, os.WriteFile(filepath.Join(dir, "gate"), nil, 0o600))
			wait.Until(t, "both jobs end", func() (*agent.Status, bool) {
				s, err := agent.ReadStatus(t.Context(), data)
				must(t, err)
				return s, !slices.ContainsFunc(s.Streams, func(s agent.StreamStatus) bool { return s.State == hubv1.StateRunning })
			})
			if reboot {
				_, err := run(t, "stop-streams", "--data", data) // ends the supervisors
				must(t, err)
			}
			_, streams := restart(t, h, executable(t), data)
			if s := streams["pipeline"]; s.State != hubv1.StateCompleted || s.Metrics == nil || s.Metrics.OutputMessages != 3 {
				t.Errorf("pipeline: %+v, %+v", s, s.Metrics)
			}
			if s := streams["script"]; s.State != hubv1.StateCompleted {
				t.Errorf("script: %+v", s)
			}
			if !reboot {
				h.Logs("script", "the key is •••")
			}
			wait.Until(t, "the runs are released", func() ([]os.DirEntry, bool) {
				entries, _ := os.ReadDir(filepath.Join(data, "runs"))
				return entries, len(entries) == 0
			})
			if runs := untilFile(t, filepath.Join(dir, "runs")); runs != "run\n" || len(out.get()) != 3 {
				t.Errorf("work was repeated: %q, %q", runs, out.get())
			}
		})
	}
}

func TestRunsThatCannotBeAdoptedAreReplaced(t *testing.T) {
	t.Parallel()
	h, data := enrolled(t)
	p := startAgent(t, data)
	signals := map[string]syscall.Signal{"killed": unix.SIGKILL, "hung": unix.SIGSTOP, "healthy": 0}
	dirs, pids := map[string]string{}, map[string]int{}
	for name := range signals {
		dirs[name] = t.TempDir()
		deploy(t, h, name, hubv1.EngineProcess, content(t, dirs[name]))
		pids[name] = untilProgramRuns(t, dirs[name])
	}
	must(t, p.end(t, unix.SIGTERM))
	for name, signal := range signals {
		proc, err := procfs.NewProc(pids[name])
		must(t, err)
		stat, err := proc.Stat()
		must(t, err)
		must(t, syscall.Kill(stat.PPID, signal))
	}
	if _, streams := restart(t, h, executable(t), data); streams["healthy"].State != hubv1.StateRunning {
		t.Errorf("first report: %+v", streams)
	}
	for name, signal := range signals {
		wait.Until(t, name+" has the right process", func() (int, bool) {
			pid := programPID(t, dirs[name])
			return pid, pid != 0 && (pid == pids[name]) == (signal == 0)
		})
		if _, err := os.Stat(filepath.Join(dirs[name], "clashes")); err == nil {
			t.Errorf("%s ran twice at once", name)
		}
	}
}

func TestRunsOfALostDatabaseAreKilled(t *testing.T) {
	t.Parallel()
	h, data := enrolled(t)
	dir := t.TempDir()
	p := startAgent(t, data)
	deploy(t, h, "orders", hubv1.EngineProcess, content(t, dir))
	untilProgramRuns(t, dir)
	must(t, p.end(t, unix.SIGTERM))
	must(t, os.Remove(filepath.Join(data, "agent.db")))
	h = hubtest.New(t)
	if out, err := run(t, "enroll", "--data", data, "--server", h.URL, "--node", "node-a", "--token", hubtest.Token); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	startAgent(t, data)
	wait.Until(t, "the program is killed", func() (int, bool) { return programPID(t, dir), programPID(t, dir) == 0 })
}

func TestSecretRotatedWhileTheAgentIsDown(t *testing.T) {
	t.Parallel()
	h, data := enrolled(t)
	secret := filepath.Join(data, "secrets", "key")
	must(t, os.Mkdir(filepath.Dir(secret), 0o700))
	must(t, os.WriteFile(secret, []byte("hunter2"), 0o600))
	p := startAgent(t, data)
	deploy(t, h, "pipeline", hubv1.EngineBenthos, "input: {generate: {mapping: root = 1}}\noutput: {file: {path: '"+t.TempDir()+"/${secret:key}'}}")
	_ = p.end(t, unix.SIGKILL)
	must(t, os.WriteFile(secret, []byte("rotated"), 0o600))
	startAgent(t, data)
	h.AwaitStream("pipeline", "to require a restart", func(s agentv1.StreamReport) bool {
		return len(s.Conditions) == 1 && s.Conditions[0].Type == hubv1.ConditionRestartRequired
	})
}
