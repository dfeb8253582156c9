//go:build integration

package test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

// TestServerKeysAreRotated rotates the root key and the TLS key twice, while one node is away.
func TestServerKeysAreRotated(t *testing.T) {
	t.Parallel()
	p := startServer(t, t.TempDir(), "--listen", "127.0.0.1:"+services.Port(t))
	online, away := newEdge(t, p, "online"), newEdge(t, p, "away")
	home, starts := t.TempDir(), t.TempDir()
	cli := func(stdin string, args ...string) (string, error) {
		cmd := proctest.Command(t, "freehold", args...)
		cmd.Env = append(cmd.Env, "XDG_CONFIG_HOME="+home)
		cmd.Stdin = strings.NewReader(stdin)
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	mustRun := func(stdin string, args ...string) string {
		t.Helper()
		out, err := cli(stdin, args...)
		if err != nil {
			t.Fatalf("freehold %v: %v\n%s", args, err, out)
		}
		return out
	}
	login := func() string {
		return mustRun(proctest.AdminPassword, "login", p.url, "-u", "admin", "--password-stdin")
	}
	join := func(e edge) {
		e.create()()
		e.run()
		script := fmt.Sprintf(`echo "$P" >>%s; exec sleep 100000`, filepath.Join(starts, e.name))
		e.runStream("job", fmt.Sprintf(`{"command": "sh", "args": ["-c", %q], "env": {"P": "${secret:db}"}, "ready_after": "10ms"}`, script), "--wait")
	}
	stop := func() {
		t.Helper()
		if err := p.Stop(syscall.SIGTERM); err != nil {
			t.Fatal(err)
		}
	}
	login()
	mustRun("hunter2", "set", "secret", "db", "--all-nodes")
	join(online)
	join(away)
	leaked := filepath.Join(t.TempDir(), "backup")
	mustRun("", "backup", leaked, "--data", p.dir)
	if out, err := cli("", "rotate", "root-key", "--data", p.dir); err == nil {
		t.Fatalf("the key of a running server was rotated: %s", out)
	}

	away.Kill()
	for range 2 {
		stop()
		out := mustRun("", "rotate", "root-key", "--data", p.dir) + mustRun("", "rotate", "tls-key", "--data", p.dir)
		previous := p.fingerprint
		p.boot(t)
		if p.fingerprint == previous || !strings.Contains(out, p.fingerprint) {
			t.Fatalf("the server has the fingerprint %s after:\n%s", p.fingerprint, out)
		}
	}
	away.run()
	if out := login(); !strings.Contains(out, "was rotated") {
		t.Errorf("the CLI does not report the new key: %s", out)
	}
	late := newEdge(t, p, "late")
	join(late)
	for _, e := range []edge{online, away, late} {
		e.untilOnline()
		if got, _ := os.ReadFile(filepath.Join(starts, e.name)); string(got) != "hunter2\n" {
			t.Errorf("node %s has started its stream with %q, want one start with the secret", e.name, got)
		}
	}

	t.Log("a server with the leaked keys is refused, also after a restart of the agent")
	stop()
	away.Kill()
	p.dir = filepath.Join(t.TempDir(), "impostor")
	mustRun("", "restore", leaked, "--data", p.dir)
	p.boot(t)
	away.run()
	const refusal = "the server's key has the fingerprint"
	for _, e := range []edge{online, away} {
		wait.Until(t, e.name+" refuses the server", func() (string, bool) {
			log := e.Output()
			return proctest.Tail(log, 2000), strings.Contains(log, refusal)
		})
	}
	if out, err := cli("", "whoami"); err == nil || !strings.Contains(out, "does not match the pinned fingerprint") {
		t.Errorf("the CLI accepts the old key: %v\n%s", err, out)
	}
}

// untilOnline waits until the node answers a request through the server.
func (e edge) untilOnline() {
	e.t.Helper()
	wait.Until(e.t, "node "+e.name+" answers", func() (string, bool) {
		status, body := e.server.call("GET", streamPath(e.name, "job")+"/logs", "")
		return string(body), status == 200
	})
}
