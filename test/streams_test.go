//go:build integration

package test

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// proxy gives agents a stable address for a server whose port changes at each start.
type proxy struct {
	listener net.Listener
	mu       sync.Mutex
	to       string
}

func startProxy(t *testing.T, p *server) *proxy {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	r := &proxy{listener: l}
	r.setTarget(t, p)
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			go r.forward(conn)
		}
	}()
	return r
}

func (r *proxy) url() string { return "https://" + r.listener.Addr().String() }

func (r *proxy) setTarget(t *testing.T, p *server) {
	t.Helper()
	u, err := url.Parse(p.url)
	if err != nil {
		t.Fatal(err)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.to = u.Host
}

func (r *proxy) forward(in net.Conn) {
	defer in.Close()
	r.mu.Lock()
	to := r.to
	r.mu.Unlock()
	out, err := net.Dial("tcp", to)
	if err != nil {
		return
	}
	defer out.Close()
	go func() {
		_, _ = io.Copy(out, in)
		out.Close()
	}()
	_, _ = io.Copy(in, out)
}

// node is a machine with an agent.
type node struct {
	*proctest.Process
	t    *testing.T
	name string
	data string
}

// join registers a node, then enrolls and starts its agent.
func (p *server) join(t *testing.T, r *proxy, name string) *node {
	t.Helper()
	n := &node{t: t, name: name, data: t.TempDir()}
	token := p.want(http.StatusCreated, "POST", "/api/v1/nodes", `{"node_id":"`+name+`"}`).str("enrollment_token")
	enroll := proctest.Command(t, "freehold-agent", "enroll", "--server", r.url(), "--fingerprint", p.fingerprint, "--node", name, "--token", token, "--data", n.data)
	proctest.Run(t, enroll)
	t.Cleanup(n.stopStreams) // runs after the agent is killed
	n.run()
	return n
}

func (n *node) run() {
	n.t.Helper()
	n.Process = launch(n.t, nil, "freehold-agent", "run", "--data", n.data, "--log-level", "debug")
}

// stopStreams stops the streams that the agent has left running.
func (n *node) stopStreams() {
	n.t.Helper()
	if out, err := proctest.Command(n.t, "freehold-agent", "stop-streams", "--data", n.data).CombinedOutput(); err != nil {
		n.t.Errorf("stop-streams: %v\n%s", err, out)
	}
}

// publish publishes content and returns its config version.
func (p *server) publish(t *testing.T, engine, content string) string {
	t.Helper()
	body, err := json.Marshal(map[string]string{"engine": engine, "content": content})
	if err != nil {
		t.Fatal(err)
	}
	return p.want(http.StatusCreated, "POST", "/api/v1/config-versions", string(body)).str("config_version")
}

func streamPath(node, stream string) string { return "/api/v1/nodes/" + node + "/streams/" + stream }

func (p *server) setDesiredState(node, stream, state, version string) object {
	p.t.Helper()
	body := fmt.Sprintf(`{"state":%q,"config_version":%q}`, state, version)
	return p.want(http.StatusAccepted, "PUT", streamPath(node, stream)+"/desired-state", body)
}

// untilInSync waits until the node reports the given generation of a stream.
func (p *server) untilInSync(t *testing.T, node, stream string, generation int) object {
	t.Helper()
	var got object
	wait.Until(t, "stream "+stream+" in sync", func() (string, bool) {
		got = p.want(http.StatusOK, "GET", streamPath(node, stream), "")
		return got.json(), got.str("convergence") == "in_sync" && got.num("observed.generation") == generation
	})
	return got
}

// singletonProcess returns the config of a process that logs each start and detects a concurrent
// instance of itself.
func singletonProcess(t *testing.T) (content string, starts func() []string) {
	t.Helper()
	dir := t.TempDir()
	log := filepath.Join(dir, "starts")
	script := fmt.Sprintf("exec 9>%s/lock; flock -n 9 || echo twice >>%s; echo $$ >>%s; exec sleep 100000", dir, log, log)
	raw, err := json.Marshal(map[string]any{"command": "sh", "args": []string{"-c", script}, "ready_after": "10ms"})
	if err != nil {
		t.Fatal(err)
	}
	return string(raw), func() []string {
		text, err := os.ReadFile(log)
		if err != nil && !os.IsNotExist(err) {
			t.Fatal(err)
		}
		lines := strings.Fields(string(text))
		for _, line := range lines {
			if line == "twice" {
				t.Errorf("two runs of one stream were alive at once: %v", lines)
			}
		}
		return lines
	}
}

// TestStreamsSurviveCrashes kills the agent and the server while a process and a pipeline run.
func TestStreamsSurviveCrashes(t *testing.T) {
	t.Parallel()
	var mu sync.Mutex
	arrived := map[string]int{}
	sink := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		mu.Lock()
		defer mu.Unlock()
		arrived[string(body)]++
	}))
	defer sink.Close()
	flowing := func(what string) {
		t.Helper()
		mu.Lock()
		before := len(arrived)
		mu.Unlock()
		wait.Until(t, what, func() (string, bool) {
			mu.Lock()
			defer mu.Unlock()
			return fmt.Sprintf("%d messages, %d before", len(arrived), before), len(arrived) > before+5
		})
	}

	p := startServer(t, t.TempDir())
	r := startProxy(t, p)
	n := p.join(t, r, "edge-1")
	program, starts := singletonProcess(t)
	pipeline := "input:\n  generate:\n    interval: 20ms\n    mapping: 'root = uuid_v4()'\noutput:\n  http_client:\n    url: " + sink.URL + "\n    verb: POST\n"
	// A process can be in sync before it has logged its start.
	started := func(when string, n int) {
		t.Helper()
		wait.Until(t, "starts "+when, func() (string, bool) {
			if got := starts(); len(got) != n {
				return fmt.Sprint(got), false
			}
			return "", true
		})
	}
	job, pipe := p.publish(t, "process", program), p.publish(t, "benthos", pipeline)
	p.setDesiredState("edge-1", "job", "running", job)
	p.setDesiredState("edge-1", "pipe", "running", pipe)
	p.untilInSync(t, "edge-1", "job", 1)
	p.untilInSync(t, "edge-1", "pipe", 1)
	flowing("messages")
	started("at first", 1)

	// Streams outlive the agent, and the next one adopts them.
	n.Kill()
	flowing("messages after the agent's crash")
	n.run()

	// A change reaches the agent after the server restarts.
	p.crash(t)
	r.setTarget(t, p)
	p.want(http.StatusAccepted, "POST", streamPath("edge-1", "job")+"/actions/restart", `{"action_id":"once"}`)
	p.untilInSync(t, "edge-1", "job", 2)
	started("after one restart", 2)

	// After a reboot, the agent restores its streams even while the server is down.
	p.Kill()
	n.Kill()
	n.stopStreams()
	n.run()
	flowing("messages while the server is down")
	started("after the reboot", 3)
	p.boot(t)
	r.setTarget(t, p)
	p.untilInSync(t, "edge-1", "job", 2)
	p.untilInSync(t, "edge-1", "pipe", 1)

	// Deleting the node stops its remaining streams.
	p.setDesiredState("edge-1", "pipe", "stopped", pipe)
	p.untilInSync(t, "edge-1", "pipe", 2)
	p.want(http.StatusAccepted, "DELETE", "/api/v1/nodes/edge-1", "")
	wait.Until(t, "node gone", func() (string, bool) {
		status, data := p.call("GET", "/api/v1/nodes/edge-1", "")
		return string(data), status == http.StatusNotFound
	})
	got := starts()
	if alive(got[len(got)-1]) {
		t.Error("the process of a deleted node is still running")
	}
	if len(got) != 3 {
		t.Errorf("starts at the end: %v", got)
	}
}

func alive(pid string) bool {
	_, err := os.Stat("/proc/" + pid)
	return err == nil
}
