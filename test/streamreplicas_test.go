//go:build integration

package test

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

// replicaPair is a rollout with one replica on the nodes a and b. It begins on a.
type replicaPair struct {
	t      *testing.T
	server *server
	front  *proxy
	a      edge
	// link carries the traffic of node a.
	link   *services.Proxy
	output string
}

// stubbornWriter writes its node and run from a child with its own process group, and ignores the request to stop.
const stubbornWriter = `{command: sh, ready_after: 10ms, stop_timeout: 6s, args: [-c,
  'trap "" TERM; timeout 1h sh -c "trap \"\" TERM; while echo $FREEHOLD_NODE/$PPID >>%s; do sleep 0.2; done" & wait']}`

// pipelineWriter writes its node and run.
const pipelineWriter = `{input: {generate: {interval: 100ms, mapping: 'root = "${FREEHOLD_NODE}/" + env("FREEHOLD_RUN").or("")'}},
  output: {file: {path: %q}}}`

func startReplicaPair(t *testing.T, engine, config string) *replicaPair {
	p := startServer(t, t.TempDir())
	r := &replicaPair{t: t, server: p, front: startProxy(t, p), output: filepath.Join(t.TempDir(), "output")}
	r.link = services.NewProxy(t, r.front.listener.Addr().String(), 0)
	r.a = edge{p.join(t, startProxy(t, &server{url: "https://" + r.link.Address}), "a"), p}
	spec := object{"replicas": 1, "soakSeconds": 0, "engine": engine, "config": fmt.Sprintf(config, r.output)}
	p.want(http.StatusCreated, "POST", "/api/v1/rollouts", object{"metadata": object{"name": "orders"}, "spec": spec}.json())
	r.a.cli("", "rollout", "status", "orders", "--timeout", "2m")
	p.join(t, r.front, "b")
	return r
}

// runs returns the runs in the order of their output. A run appears twice if another overlapped it.
func (r *replicaPair) runs() []string {
	text, err := os.ReadFile(r.output)
	if err != nil {
		r.t.Fatal(err)
	}
	return slices.Compact(strings.Fields(string(text)))
}

// untilRuns waits until there was one run on each of the nodes, in order, and the last one has had the
// output to itself for a while.
func (r *replicaPair) untilRuns(nodes ...string) {
	r.t.Helper()
	began := time.Now()
	runs := wait.Within(r.t, 3*time.Minute, "the next run", func() ([]string, bool) {
		runs := r.runs()
		return runs, len(runs) >= len(nodes)
	})
	r.t.Logf("runs %v after %s", runs, time.Since(began))
	r.untilWritten(runs[len(runs)-1], 10)
	if got := r.runs(); !slices.EqualFunc(got, nodes, strings.HasPrefix) {
		r.t.Fatalf("runs = %v, want one on each of %v", got, nodes)
	}
}

// untilWritten waits until a run has written the given number of further lines.
func (r *replicaPair) untilWritten(run string, lines int) {
	r.t.Helper()
	count := func() int {
		text, _ := os.ReadFile(r.output)
		return strings.Count(string(text), run+"\n")
	}
	want := count() + lines
	wait.Within(r.t, 3*time.Minute, "output of run "+run, func() ([]string, bool) { return r.runs(), count() >= want })
}

func TestStreamReplicaSurvivesPartition(t *testing.T) {
	t.Parallel()
	r := startReplicaPair(t, "bento", pipelineWriter)
	r.link.Filter(func(bool, []byte) []byte { return nil })
	r.untilRuns("a", "b")
	r.link.Filter(nil)
	r.link.Cut()
	r.server.want(http.StatusConflict, "POST", streamPath("a", "orders")+"/start", "")
	r.a.cli("", "drain", "node", "b", "--wait", "--timeout", "2m")
	r.untilRuns("a", "b", "a")
}
