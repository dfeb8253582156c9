//go:build integration && soak

//soak:part stream-scenarios

package main

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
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
