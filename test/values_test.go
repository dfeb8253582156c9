//go:build integration

package test

import (
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
)

// TestFleetIsConfiguredOnce follows a secret from the joining of nodes to the replacement of a machine.
func TestFleetIsConfiguredOnce(t *testing.T) {
	t.Parallel()
	p := startServer(t, t.TempDir())
	starts := t.TempDir()
	a, b, other := newEdge(t, p, "a"), newEdge(t, p, "b"), newEdge(t, p, "other")
	cli := func(stdin, command string) string { return a.cli(stdin, strings.Fields(command)...) }
	run := func(e edge) {
		e.Process = launch(t, []string{"NODE=" + e.name}, "freehold-agent", "run", "--data", e.data, "--log-level", "debug")
	}
	enroll := func(e edge, token string) {
		e.agent("enroll", "--server", p.url, "--fingerprint", p.fingerprint, "--node", e.name, "--token", strings.TrimSpace(token), "--labels", "site=berlin")
		run(e)
	}
	config := func(stream, secret string) string {
		script := fmt.Sprintf(`echo "got $P"; echo "$REGION/$P" >>%s/$FREEHOLD_NODE-%s; exec sleep 100000`, starts, stream)
		return fmt.Sprintf(`{"command": "sh", "args": ["-c", %q], "env": {"P": "${secret:%s}"}, "ready_after": "10ms"}`, script, secret)
	}
	untilStarts := func(file string, want ...string) {
		t.Helper()
		wait.Until(t, fmt.Sprint(file, " has started with ", want), func() (string, bool) {
			got, _ := os.ReadFile(filepath.Join(starts, file))
			return string(got), string(got) == strings.Join(want, "\n")+"\n"
		})
	}
	const first, second, fallback = "eu/hunter-one", "eu/hunter-two", "eu/hunter-default"

	cli("hunter-one\n", "set secret db -l site=berlin")
	cli("hunter-default", "set secret db --all-nodes")
	cli("", "set variable --all-nodes REGION=eu")
	pipeline := fmt.Sprintf(`
input: {generate: {interval: 1h, mapping: 'root = "${REGION}/" + secret("db")'}}
output: {file: {path: "%s/${NODE}-app"}}`, starts)
	p.want(http.StatusCreated, "POST", "/api/v1/rollouts", fmt.Sprintf(
		`{"metadata": {"name": "app"}, "spec": {"config": %q, "canary": "0", "maxUnavailable": "100%%", "soakSeconds": 0}}`, pipeline))
	token := cli("", "create node-token --labels site=berlin --max-uses 2 -o jsonpath={.status.token}")
	enroll(a, token)
	enroll(b, token)
	enroll(other, cli("", "create node-token -o jsonpath={.status.token}"))
	untilStarts("a-app", first)
	untilStarts("b-app", first)
	untilStarts("other-app", fallback)
	a.untilLogged("app", "running")
	if log := cli("", "logs stream a/app"); strings.Contains(log, "failed to start") {
		t.Errorf("the first start lacked the secret:\n%s", log)
	}

	t.Log("a stream starts when its secret arrives")
	a.runStream("late", config("late", "key"))
	a.until("late", "secret_missing", true)
	cli("hunter-key", "set secret key --all-nodes --wait")
	untilStarts("a-late", "eu/hunter-key")
	a.untilLogged("late", "got •••")

	t.Log("a rotation reaches a node that is away, and restarts nothing else")
	b.runStream("solo", config("solo", "db"), "--wait")
	cli("", "wait rollout/app --timeout "+wait.Timeout.String())
	b.Kill()
	cli("hunter-two", "set secret db -l site=berlin --restart")
	untilStarts("a-app", first, second)
	unwritable := filepath.Join(b.data, "values.enc")
	if err := errors.Join(os.Remove(unwritable), os.Mkdir(unwritable, 0o700)); err != nil {
		t.Fatal(err)
	}
	run(b)
	b.until("solo", "values_unavailable", true)
	if err := os.Remove(unwritable); err != nil {
		t.Fatal(err)
	}
	untilStarts("b-solo", first, second)
	untilStarts("b-app", first, second)
	cli("", "wait secret/db-site-berlin --timeout "+wait.Timeout.String())
	untilStarts("a-late", "eu/hunter-key")
	untilStarts("other-app", fallback)

	t.Log("labels and deletions change what nodes have")
	cli("", "label node other site=berlin")
	other.until("app", "RestartRequired", true)
	cli("", "delete secret key")
	a.until("late", "became unavailable", true)

	t.Log("a replaced machine stops")
	pid, _, _ := other.startSingleton()
	replacement := newEdge(t, p, "other")
	enroll(replacement, cli("", "enroll node other -o jsonpath={.enrollment_token}"))
	untilExited(t, pid)
	untilStarts("other-app", fallback, second)

	t.Log("a node reboots without the server")
	p.Kill()
	b.Kill()
	b.stopStreams()
	run(b)
	untilStarts("b-solo", first, second, second)

	b.Kill()
	leaks := func(text string) bool {
		return strings.Contains(text, "hunter-") || strings.Contains(text, strings.TrimSpace(token))
	}
	if leaks(p.Output() + a.Output()) {
		t.Error("a log contains a secret")
	}
	for _, dir := range []string{p.dir, b.data} {
		err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
			if err != nil || !d.Type().IsRegular() {
				return err
			}
			data, err := os.ReadFile(path)
			if leaks(string(data)) {
				t.Errorf("%s contains a secret", path)
			}
			return err
		})
		if err != nil {
			t.Error(err)
		}
	}
}
