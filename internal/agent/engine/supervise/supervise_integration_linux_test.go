//go:build integration

package supervise_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/agent/engine/supervise"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestSuspendedShimIsNotAdopted(t *testing.T) {
	t.Parallel()
	var out testkit.RunLog
	dir := t.TempDir()
	s, p := startIn(t, dir, shell(token(t), "exec sleep 600", out.Add))
	shim := strconv.Itoa(parent(t, p.Pid()))
	p.Detach()
	if err := syscall.Kill(parent(t, p.Pid()), syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	untilProcContains(t, shim+"/stat", ") T ")
	if _, err := s.Adopt(t.Context(), token(t), supervise.Observer{Output: out.Add}); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("Adopt = %v", err)
	}
	if err := s.Clean(t.Context(), []string{token(t)}); err != nil || alive(t, shim) || alive(t, strconv.Itoa(p.Pid())) {
		t.Errorf("Clean = %v, and left a process", err)
	}
}

func TestStopWithSuspendedShim(t *testing.T) {
	t.Parallel()
	var out testkit.RunLog
	started := filepath.Join(t.TempDir(), "started")
	program := shell(token(t), `trap '' TERM; echo $PPID >&2; echo $$
		until [ -e `+started+` ]; do sleep 0.05; done
		while :; do kill -STOP $PPID; done`, out.Add)
	program.StopTimeout = 10 * time.Millisecond
	_, p := start(t, program)
	pid := out.UntilLine(t, "stdout ")
	if err := os.WriteFile(started, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	shim := out.UntilLine(t, "stderr ")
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
	var out testkit.RunLog
	s := newSupervisor(t, t.TempDir())
	if err := s.LimitsError(); err != nil {
		if os.Geteuid() != 0 {
			t.Fatal("cgroup limits require root: ", err)
		}
		t.Skip("no limits on this machine: ", err)
	}
	program := shell(token(t), `x=$(head -c 300000000 /dev/zero | tr '\0' x); echo survived`, out.Add)
	program.Limits.MemoryMiB = 32
	_, p := start(t, program)
	if exit := done(t, p); !exit.OutOfMemory {
		t.Errorf("exit = %+v, output %v", exit, out.Lines())
	}
}
