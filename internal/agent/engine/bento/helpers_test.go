package bento_test

import (
	"context"
	"errors"
	"net"
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/bento"
	"freehold.dev/freehold/internal/agent/engine/process"
	"freehold.dev/freehold/internal/agent/engine/supervise"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

// The test binary also acts as the shim and the stream host.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 {
		switch os.Args[1] {
		case "supervise":
			os.Exit(supervise.Main())
		case "stream-host":
			os.Exit(bento.Host())
		}
	}
	os.Exit(m.Run())
}

func lintInProcess(_ context.Context, content string) ([]hubv1.Lint, error) {
	return bento.Lint(content), nil
}

// node drives the engine as an agent would.
type node struct {
	t         *testing.T
	engine    *bento.Engine
	log       testkit.RunLog
	secrets   map[string]string
	variables map[string]string
	runs      int
	stateDir  string
}

func newNode(t *testing.T, options ...func(*bento.Config)) *node {
	t.Helper()
	s, err := supervise.New(supervise.Config{Command: testkit.ReexecCommand("supervise"), Dir: t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}
	config := bento.Config{
		Supervisor: s, Command: testkit.ReexecCommand("stream-host"), Env: process.BaseEnv(os.Environ()), Lint: lintInProcess,
	}
	for _, option := range options {
		option(&config)
	}
	n := &node{t: t, stateDir: t.TempDir(), secrets: map[string]string{}, engine: bento.New(config)}
	t.Cleanup(func() {
		if t.Failed() {
			t.Log("the streams' log:\n" + n.log.String())
		}
	})
	return n
}

func (n *node) spec(content string) engine.Spec {
	n.runs++
	return engine.Spec{
		Stream: "orders", Token: strings.ReplaceAll(n.t.Name(), "/", ".") + "-" + strconv.Itoa(os.Getpid()) + "-" + strconv.Itoa(n.runs),
		Content: content, StateDir: n.stateDir, Log: n.log.Add,
		Variable: func(name string) (string, bool) { value, ok := n.variables[name]; return value, ok },
		Secret: func(name string) (string, error) {
			if value, ok := n.secrets[name]; ok {
				return value, nil
			}
			return "", errors.New("no such secret")
		},
	}
}

func (n *node) start(content string) engine.Run {
	n.t.Helper()
	r, err := n.engine.Start(n.t.Context(), n.spec(content))
	if err != nil {
		n.t.Fatal(err)
	}
	n.t.Cleanup(func() {
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		_ = r.Stop(ctx)
	})
	return r
}

func (n *node) ready(r engine.Run) {
	n.t.Helper()
	wait.Until(n.t, "the stream is ready", func() (*testkit.RunLog, bool) {
		select {
		case <-r.Ready():
			return &n.log, true
		case <-r.Done():
			n.t.Fatalf("the stream ended: %+v", r.Err())
		default:
		}
		return &n.log, false
	})
}

func (n *node) ended(r engine.Run) {
	n.t.Helper()
	wait.Receive(n.t, "the stream ends", r.Done())
}

func (n *node) stop(r engine.Run) {
	n.t.Helper()
	if err := r.Stop(n.t.Context()); err != nil {
		n.t.Fatal(err)
	}
	if f := r.Err(); f != nil {
		n.t.Errorf("a stopped stream failed: %+v", f)
	}
}

// kill simulates a crash of the stream's process.
func (n *node) kill(r engine.Run) {
	n.t.Helper()
	pid := bento.Pid(r)
	if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
		n.t.Fatal(err)
	}
	n.ended(r)
}

func freeAddress(t *testing.T) string {
	t.Helper()
	return net.JoinHostPort("127.0.0.1", services.Port(t))
}
