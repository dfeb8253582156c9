//go:build integration

package supervise_test

import (
	"bufio"
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/wait"
)

func TestAgentCrashStopsProcesses(t *testing.T) {
	t.Parallel()
	killedAgent(t, "agent", detach+`; echo main $$; while :; do sleep 0.05; done`)
}

// Killing the agent during a graceful stop must shorten the one-hour grace period.
func TestAgentCrashDuringStop(t *testing.T) {
	t.Parallel()
	killedAgent(t, "stopping agent", `trap 'echo main $$' TERM; `+detach+`; while :; do sleep 0.05; done`)
}

// killedAgent kills an agent once the script has printed its two PIDs, and waits for both to exit.
func killedAgent(t *testing.T, kind, script string) {
	t.Helper()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	agent := exec.Command(self, kind, token(t), script)
	s, err := newSupervisor()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		// Remove the cgroup, as the next agent would.
		if err := s.Clean(context.Background(), []string{token(t)}); err != nil {
			t.Error(err)
		}
	})
	output, err := agent.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := agent.Start(); err != nil {
		t.Fatal(err)
	}
	pids := map[string]string{}
	for scanner := bufio.NewScanner(output); len(pids) < 2 && scanner.Scan(); {
		if name, pid, ok := strings.Cut(scanner.Text(), " "); ok {
			pids[name] = pid
		}
	}
	if len(pids) != 2 {
		t.Fatalf("processes: %v", pids)
	}
	_ = agent.Process.Kill()
	_ = agent.Wait()
	for name, pid := range pids {
		wait.Until(t, "the "+name+" process exits", func() ([]byte, bool) {
			stat, _ := os.ReadFile("/proc/" + pid + "/stat")
			return stat, !alive(t, pid)
		})
	}
}

func TestStopWithSuspendedShim(t *testing.T) {
	t.Parallel()
	var out lines
	started := filepath.Join(t.TempDir(), "started")
	program := shell(token(t), `trap '' TERM; echo $PPID >&2; echo $$
		until [ -e `+started+` ]; do sleep 0.05; done
		while :; do kill -STOP $PPID; done`, out.add)
	program.StopTimeout = 10 * time.Millisecond
	_, p := start(t, program)
	pid := out.untilLine(t, "stdout ")
	if err := os.WriteFile(started, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	shim := out.untilLine(t, "stderr ")
	untilProcContains(t, shim+"/stat", ") T ")
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	if err := p.Stop(ctx); err != nil || ctx.Err() != nil {
		t.Fatal(err, ctx.Err())
	}
	if exit := p.Exit(); !exit.Stopped || alive(t, pid) || alive(t, shim) {
		t.Fatalf("exit = %+v, want stopped with no surviving process", exit)
	}
}

func TestMemoryLimit(t *testing.T) {
	var out lines
	s, err := newSupervisor()
	if err != nil {
		t.Fatal(err)
	}
	if err := s.LimitsError(); err != nil {
		if os.Geteuid() != 0 {
			t.Fatal("cgroup limits require root: ", err)
		}
		t.Skip("no limits on this machine: ", err)
	}
	program := shell(token(t), `x=$(head -c 300000000 /dev/zero | tr '\0' x); echo survived`, out.add)
	program.Limits.MemoryMiB = 32
	p, err := s.Start(t.Context(), program)
	if err != nil {
		t.Fatal(err)
	}
	if exit := done(t, p); !exit.OutOfMemory {
		t.Errorf("exit = %+v, output %v", exit, out.get())
	}
}
