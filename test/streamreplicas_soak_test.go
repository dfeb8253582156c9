//go:build integration && soak

//soak:part stream-replicas

package test

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// signal sends a signal to the agent of node a and, if asked, to the supervisor of its [stubbornWriter].
func (r *replicaPair) signal(signal syscall.Signal, supervisor bool) {
	pid, err := strconv.Atoi(strings.TrimPrefix(r.runs()[0], "a/"))
	if err == nil {
		err = r.a.Signal(signal)
	}
	if err == nil && supervisor {
		err = syscall.Kill(pid, signal)
	}
	if err != nil {
		r.t.Fatal(err)
	}
}

func TestStreamReplicaMoves(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]func(*replicaPair){
		"agent-killed":      func(r *replicaPair) { r.signal(syscall.SIGKILL, false) },
		"supervisor-killed": func(r *replicaPair) { r.signal(syscall.SIGKILL, true) },
		"frozen": func(r *replicaPair) {
			r.t.Cleanup(r.a.Kill)
			r.signal(syscall.SIGSTOP, true)
		},
		"responses-lost": func(r *replicaPair) {
			r.link.Filter(func(toServer bool, data []byte) []byte {
				if toServer {
					return data
				}
				return nil
			})
		},
		"drained": func(r *replicaPair) { r.a.cli("", "drain", "node", "a", "--wait") },
		"deleted": func(r *replicaPair) {
			r.a.Kill()
			r.a.cli("", "delete", "node", "a", "--force")
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := startReplicaPair(t, "process", stubbornWriter)
			fault(r)
			r.untilRuns("a", "b")
		})
	}
}

func TestStreamReplicaStays(t *testing.T) {
	t.Parallel()
	r := startReplicaPair(t, "process", stubbornWriter)
	r.a.Kill()
	r.server.crash(t)
	r.front.setTarget(t, r.server)
	r.a.run()
	r.untilWritten(r.runs()[0], 250) // outlasts a lease
	r.untilRuns("a")

	r.server.Kill()
	supervisor := strings.TrimPrefix(r.runs()[0], "a/")
	wait.Within(t, 2*time.Minute, "the end of the lease", func() (string, bool) { return supervisor, !alive(supervisor) })
	r.server.boot(t)
	r.front.setTarget(t, r.server)
	r.untilRuns("a", "a")

	// Without replicas, the stream restarts on a and also starts on b.
	r.server.change(t, "/api/v1/rollouts/orders", func(spec map[string]any) { delete(spec, "replicas") })
	r.a.cli("", "rollout", "status", "orders", "--timeout", "3m")
	r.a.until("orders", `"leased"`, false)
	r.server.change(t, "/api/v1/rollouts/orders", func(spec map[string]any) { spec["replicas"] = 1 })
	r.a.cli("", "rollout", "status", "orders", "--timeout", "3m")
	if err := os.Truncate(r.output, 0); err != nil {
		t.Fatal(err)
	}
	r.untilRuns("a")
}

// copyDatabase restarts the server, and returns a copy of its data directory that nothing marks as a backup.
func (r *replicaPair) copyDatabase() string {
	backup := r.t.TempDir()
	r.server.Terminate()
	proctest.Run(r.t, exec.Command("cp", "-a", r.server.dir+"/.", backup))
	r.server.boot(r.t)
	r.front.setTarget(r.t, r.server)
	return backup
}

func TestStreamReplicaSurvivesRestore(t *testing.T) {
	t.Parallel()
	r := startReplicaPair(t, "process", stubbornWriter)
	backup := r.copyDatabase()
	r.a.cli("", "drain", "node", "a", "--wait")
	r.untilRuns("a", "b")

	// The backup says that node a has both the replica and its lease.
	r.server.dir = backup
	r.server.crash(t)
	r.front.setTarget(t, r.server)
	r.untilWritten(r.runs()[1], 300) // outlasts a lease
	r.a.cli("", "accept", "--all", "--yes")
	wait.Within(t, 2*time.Minute, "a ready rollout", func() (string, bool) {
		message := r.server.want(http.StatusOK, "GET", "/api/v1/rollouts/orders", "").str("status.message")
		return message, message == "1 of 1 replicas running: cfg-1 on b"
	})
	r.untilRuns("a", "b")
}

func TestStreamReplicaWaitsForNodeThatBackupLacks(t *testing.T) {
	t.Parallel()
	r := startReplicaPair(t, "process", stubbornWriter)
	r.server.change(t, "/api/v1/rollouts/orders", func(spec map[string]any) { spec["selector"] = "role!=other" })
	r.a.cli("", "label", "node", "b", "role=other")
	r.server.want(http.StatusConflict, "PUT", streamPath("b", "orders")+"/desired-state", `{"state":"running","config_version":"cfg-1"}`)
	backup := r.copyDatabase()
	r.server.join(t, r.front, "c")
	r.link.Filter(func(bool, []byte) []byte { return nil })
	r.untilRuns("a", "c")

	// Node a never learns of the move, and the backup says that it has the lease.
	r.server.dir = backup
	r.server.crash(t)
	r.front.setTarget(t, r.server)
	r.link.Filter(nil)
	r.link.Cut()
	r.untilRuns("a", "c", "a")
}

func TestStreamReplicaReturnsToOnlyCapableNode(t *testing.T) {
	t.Parallel()
	r := startReplicaPair(t, "process", stubbornWriter)
	r.a.cli("", "label", "node", "a", "site=a")
	r.a.cli("password", "set", "secret", "db", "-l", "site=a", "--wait")
	r.server.change(t, "/api/v1/rollouts/orders", func(spec map[string]any) {
		delete(spec, "configVersion")
		spec["engine"] = "process"
		spec["config"] = `{env: {PASSWORD: "${secret:db}"}, ` + fmt.Sprintf(stubbornWriter[1:], r.output)
	})
	r.a.cli("", "rollout", "status", "orders", "--timeout", "3m")
	r.a.cli("", "drain", "node", "a")
	r.untilRuns("a", "a", "a")

	r.a.cli("", "label", "node", "b", "site=a")
	r.a.cli("", "rollout", "retry", "orders")
	r.untilRuns("a", "a", "a", "b")
}
