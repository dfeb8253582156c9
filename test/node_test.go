//go:build integration

package test

import (
	"errors"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// edge is a node, seen through the freehold and freehold-agent commands.
type edge struct {
	*node
	server *server
}

func newEdge(t *testing.T, p *server, name string) edge {
	n := &node{t: t, name: name, data: t.TempDir()}
	t.Cleanup(n.stopStreams)
	return edge{n, p}
}

// cli runs freehold as the administrator, and returns its output.
func (e edge) cli(stdin string, args ...string) string {
	e.t.Helper()
	cmd := exec.CommandContext(e.t.Context(), proctest.Binary(e.t, "freehold"), append(args, "--fingerprint", e.server.fingerprint)...)
	cmd.Env = append(os.Environ(), "XDG_CONFIG_HOME="+e.data, "FREEHOLD_SERVER="+e.server.url, "FREEHOLD_TOKEN="+e.server.token)
	cmd.Stdin = strings.NewReader(stdin)
	return proctest.Run(e.t, cmd)
}

func (e edge) agent(args ...string) string {
	e.t.Helper()
	return proctest.Run(e.t, exec.CommandContext(e.t.Context(), proctest.Binary(e.t, "freehold-agent"), append(args, "--data", e.data)...))
}

// create registers the node, and returns a function that enrolls its agent.
func (e edge) create() (enroll func()) {
	token := e.server.want(http.StatusCreated, "POST", "/api/v1/nodes", `{"node_id":"`+e.name+`"}`).str("enrollment_token")
	return func() {
		e.agent("enroll", "--server", e.server.url, "--fingerprint", e.server.fingerprint, "--node", e.name, "--token", token)
	}
}

func (e edge) runStream(name, config string, flags ...string) {
	e.t.Helper()
	e.cli(config, append([]string{"run", "stream", e.name + "/" + name, "-f", "-", "--timeout", wait.Timeout.String()}, flags...)...)
}

// until waits for the API's view of a stream to contain text or, if want is false, to lack it.
func (e edge) until(stream, text string, want bool) (got string) {
	e.t.Helper()
	wait.Until(e.t, "stream "+stream+" and "+text, func() (string, bool) {
		got = e.server.want(http.StatusOK, "GET", streamPath(e.name, stream), "").json()
		return got, strings.Contains(got, text) == want
	})
	return got
}

func (e edge) untilLogged(stream, text string) {
	e.t.Helper()
	e.until(stream, `"convergence":"in_sync"`, true) // logs require an online node
	wait.Until(e.t, "stream "+stream+" logs "+text, func() (string, bool) {
		out := e.cli("", "logs", "stream", e.name+"/"+stream)
		return out, strings.Contains(out, text)
	})
}

const idlePipeline = "input: {generate: {interval: 1h, mapping: 'root = 1'}}\noutput: {drop: {}}\n"

func TestNodeSettingsAndDeletion(t *testing.T) {
	t.Parallel()
	p := startServer(t, t.TempDir())
	for name, test := range map[string]func(*testing.T, edge){
		"variables": testVariables, "secrets": testSecretRotation, "limits": testUnenforcedLimits,
		"deleted-online": testDeleteOnlineNode, "deleted-offline": testDeleteOfflineNode,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			own := *p
			own.t = t // report failures to the subtest
			test(t, newEdge(t, &own, name))
		})
	}
}

func testVariables(t *testing.T, e edge) {
	enroll := e.create()
	e.cli("", "set", "variable", e.name, "SITE=berlin")
	logging := func(message string) string {
		return idlePipeline + "pipeline: {processors: [{log: {message: '" + message + "'}}]}"
	}
	e.runStream("pipe", logging("at ${SITE:nowhere} in ${RACK} with ${FREEHOLD_SECRET_DB:nothing}."))
	e.runStream("shell", `{command: sh, args: [-c, 'echo "at ${SITE} in ${RACK:-none}."; exec sleep 100000'], ready_after: 10ms}`)
	e.runStream("line", logging("on ${LINE}."))
	enroll()
	e.Process = launch(t, []string{"SITE=overridden", "RACK=r7", "FREEHOLD_SECRET_DB=hush"}, "freehold-agent", "run", "--data", e.data)
	e.untilLogged("pipe", "at berlin in r7 with nothing.")
	e.untilLogged("shell", "at berlin in none.")
	if got := e.until("line", "variable_missing", true); !strings.Contains(got, "LINE") {
		t.Errorf("the variable is not named: %s", got)
	}

	e.cli("", "set", "variable", e.name, "LINE=3", "SITE=hamburg")
	e.untilLogged("line", "on 3.")
	e.until("pipe", "variable SITE changed", true)
	e.until("shell", "variable SITE changed", true)
	e.cli("", "restart", "stream", e.name+"/pipe")
	e.untilLogged("pipe", "at hamburg")
	e.until("pipe", "RestartRequired", false)
}

func testSecretRotation(t *testing.T, e edge) {
	e.create()()
	dir := t.TempDir()
	rotate := func(value string) {
		t.Helper()
		next := filepath.Join(dir, "next")
		if err := errors.Join(os.WriteFile(next, []byte(value), 0o440), os.Rename(next, filepath.Join(dir, "db"))); err != nil {
			t.Fatal(err)
		}
	}
	rotate("first-value")
	e.run()
	e.cli("secrets: {directory: "+dir+"}", "configure", "node", e.name, "-f", "-")
	e.runStream("job", `{command: sleep, args: ["100000"], env: {DB: "${secret:db}"}, ready_after: 10ms}`, "--wait")

	// The next agent still knows which value the stream has.
	e.Kill()
	rotate("second-value")
	e.run()
	shown := e.until("job", "RestartRequired", true) + e.agent("status")
	if !strings.Contains(shown, `secret "db" changed`) || strings.Contains(shown, "-value") {
		t.Errorf("want the secret's name, but not its value:\n%s", shown)
	}
	e.cli("", "restart", "stream", e.name+"/job", "--wait")
	e.until("job", "RestartRequired", false)
}

func testUnenforcedLimits(t *testing.T, e edge) {
	e.create()()
	e.Process = proctest.Start(t, exec.Command("unshare", "--mount", "sh", "-c", `mount -t tmpfs -o ro none /sys/fs/cgroup && exec "$@"`,
		"sh", proctest.Binary(t, "freehold-agent"), "run", "--data", e.data))
	e.runStream("pipe", idlePipeline)
	e.runStream("job", `{command: sleep, args: ["100000"], limits: {cpu: 500m}, ready_after: 10ms}`)
	e.until("job", "cannot enforce the CPU limit of 500m: cgroup", true)
	e.cli("limits: {memory: 256Mi}", "configure", "node", e.name, "-f", "-")
	e.until("pipe", "cannot enforce the memory limit of 256Mi: cgroup", true)
	e.cli("log_level: info", "configure", "node", e.name, "-f", "-")
	e.until("pipe", "LimitsNotEnforced", false)
}

// startSingleton runs a [singletonProcess] as the stream "job", and returns its PID too.
func (e edge) startSingleton() (pid, config string, starts func() []string) {
	config, starts = singletonProcess(e.t)
	e.runStream("job", config, "--wait")
	wait.Until(e.t, "the process starts", func() ([]string, bool) { return starts(), len(starts()) > 0 })
	return starts()[0], config, starts
}

func untilExited(t *testing.T, pid string) {
	t.Helper()
	wait.Until(t, "the process exits", func() (string, bool) { return pid, !alive(pid) })
}

func testDeleteOnlineNode(t *testing.T, e edge) {
	e.create()()
	e.run()
	pid, config, starts := e.startSingleton()
	e.cli("", "delete", "node", e.name, "--force")
	untilExited(t, pid)

	e.Kill()
	e.run()
	wait.Until(t, "the agent reports the deletion", func() (string, bool) {
		out, _ := exec.CommandContext(t.Context(), proctest.Binary(t, "freehold-agent"), "status", "--data", e.data).CombinedOutput()
		return string(out), strings.Contains(string(out), "node_deleted") && !strings.Contains(string(out), "\njob")
	})
	e.Terminate()
	if got := starts(); len(got) != 1 {
		t.Errorf("the stream started again: %v", got)
	}

	// The machine can join again, and reuse the stream's name and generation.
	enroll := e.create()
	e.runStream("job", config)
	enroll()
	e.run()
	e.server.untilInSync(t, e.name, "job", 1)
}

func testDeleteOfflineNode(t *testing.T, e edge) {
	e.create()()
	e.run()
	pid, _, _ := e.startSingleton()
	e.Kill()
	e.cli("", "delete", "node", e.name, "--force")

	// Another machine takes the name before the first one returns.
	successor := newEdge(t, e.server, e.name)
	successor.create()()
	successor.run()
	kept, _, _ := successor.startSingleton()
	e.run()
	untilExited(t, pid)
	if !alive(kept) {
		t.Error("the successor's stream stopped")
	}

	// A machine that enrolls again without having heard of the deletion also drops its streams.
	successor.Kill()
	e.cli("", "delete", "node", e.name, "--force")
	successor.create()()
	successor.run()
	untilExited(t, kept)
	successor.Terminate()
	if out := successor.agent("status"); strings.Contains(out, "\njob") {
		t.Errorf("the deleted node's stream remains:\n%s", out)
	}
}
