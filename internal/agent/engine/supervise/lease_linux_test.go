package supervise_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/supervise"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

// leaseFor returns a lease under which a program runs for d before it drains.
func leaseFor(d time.Duration) func() time.Duration {
	return func() time.Duration { return supervise.SinceBoot() + engine.LeaseGrace + d }
}

func TestLeaseEndsRunWithoutAgent(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		signal syscall.Signal
		lease  time.Duration
	}{"frozen": {syscall.SIGSTOP, 3 * time.Second}, "killed": {syscall.SIGKILL, time.Hour}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var out testkit.RunLog
			program := shell(token(t), "trap '' TERM IO; sleep 1000 & echo child $!; echo shim $PPID; wait", out.Add)
			program.Lease, program.StopTimeout = leaseFor(c.lease), time.Millisecond
			_, p := start(t, program)
			child := out.UntilLine(t, "stdout child")
			shim, err := strconv.Atoi(out.UntilLine(t, "stdout shim"))
			if err != nil {
				t.Fatal(err)
			}
			p.Detach()
			if err := syscall.Kill(shim, c.signal); err != nil {
				t.Fatal(err)
			}
			wait.Until(t, "the program's child exits", func() (string, bool) { return child, !alive(t, child) })
		})
	}
}

func TestDaemonUnderLeaseDiesWithShim(t *testing.T) {
	t.Parallel()
	var out testkit.RunLog
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	script := fmt.Sprintf("(%q setsid /bin/sleep 1000 & echo daemon $!); echo shim $PPID; sleep 1000", self)
	program := shell(token(t), script, out.Add)
	program.Lease = leaseFor(time.Hour)
	_, p := start(t, program)
	daemon := out.UntilLine(t, "stdout daemon")
	shim, err := strconv.Atoi(out.UntilLine(t, "stdout shim"))
	if err != nil {
		t.Fatal(err)
	}
	p.Detach()
	wait.Until(t, "a pipe for each of two groups", func() (int, bool) {
		ends := countAsyncFiles(shim)
		return ends, ends == 4
	})
	if err := syscall.Kill(shim, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the daemon exits", func() (string, bool) { return daemon, !alive(t, daemon) })
}

// countAsyncFiles returns how many descriptors of a process have O_ASYNC.
func countAsyncFiles(pid int) (n int) {
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fdinfo/*", pid))
	for _, file := range files {
		info, _ := os.ReadFile(file)
		var position, flags int
		if _, err := fmt.Sscanf(string(info), "pos: %d\nflags: %o", &position, &flags); err == nil && flags&syscall.O_ASYNC != 0 {
			n++
		}
	}
	return n
}

func TestLeaseIsExtended(t *testing.T) {
	var out testkit.RunLog
	program := shell(token(t), "exec sleep 1000", out.Add)
	program.Lease = leaseFor(time.Hour)
	_, p := start(t, program)
	until := p.Lease() + time.Hour
	p.ExtendLease(until)
	wait.Until(t, "the extension", func() (time.Duration, bool) { return p.Lease(), p.Lease() == until })
}

func TestExpiredLeaseStartsNothing(t *testing.T) {
	program := shell(token(t), "true", func(string, string) {})
	program.Lease = func() time.Duration { return 0 }
	if _, err := newSupervisor(t, t.TempDir()).Start(t.Context(), program); err == nil {
		t.Error("the program started")
	}
}
