package supervise_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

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

func TestNewGroupUnderLeaseDiesWithShim(t *testing.T) {
	t.Parallel()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	// The daemon creates its group and kills the shim at once, when the test creates the file $GO.
	const daemon = `/bin/sh -c 'sleep 1000 & echo $! >$GO.pid; kill -9 $SHIM; wait'`
	for name, launcher := range map[string]string{"setsid": strconv.Quote(self) + " setsid", "setpgid": "timeout 1000"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			gate := filepath.Join(t.TempDir(), "go")
			script := fmt.Sprintf("export GO=%q SHIM=$PPID; until [ -e $GO ]; do sleep 0.01; done; %s %s & wait", gate, launcher, daemon)
			program := shell(token(t), script, func(string, string) {})
			program.Lease = leaseFor(time.Hour)
			_, p := start(t, program)
			p.Detach()
			if err := os.WriteFile(gate, nil, 0o600); err != nil {
				t.Fatal(err)
			}
			wait.Until(t, "the daemon starts and exits", func() (string, bool) {
				text, _ := os.ReadFile(gate + ".pid")
				pid, written := strings.CutSuffix(string(text), "\n")
				return pid, written && !alive(t, pid)
			})
		})
	}
}

func TestLeaseWithoutSeccompListener(t *testing.T) {
	t.Parallel()
	runtime.LockOSThread() // the shim inherits the filter of this thread, which ends with the test
	denySeccomp := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS},
		{Code: unix.BPF_JMP | unix.BPF_JEQ, K: unix.SYS_SECCOMP, Jf: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | uint32(unix.ENOSYS)},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
	}
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		t.Fatal(err)
	}
	filter := unix.SockFprog{Len: uint16(len(denySeccomp)), Filter: &denySeccomp[0]}
	if _, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, 0, uintptr(unsafe.Pointer(&filter))); errno != 0 {
		t.Fatal(errno)
	}

	var out testkit.RunLog
	program := shell(token(t), "sleep 1000 & echo child $!; echo shim $PPID; wait", out.Add)
	program.Lease = leaseFor(time.Hour)
	program.SingleProcess = true
	supervisor, p := start(t, program)

	refused := shell(token(t)+"-refused", "true", out.Add)
	refused.Lease = program.Lease
	if _, err := supervisor.Start(t.Context(), refused); !errors.Is(err, supervise.ErrNoSeccomp) {
		t.Errorf("start of a program that may start others: got %v, want ErrNoSeccomp", err)
	}

	child := out.UntilLine(t, "stdout child")
	shim, err := strconv.Atoi(out.UntilLine(t, "stdout shim"))
	if err != nil {
		t.Fatal(err)
	}
	p.Detach()
	if err := syscall.Kill(shim, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the child exits", func() (string, bool) { return child, !alive(t, child) })
}

func TestGroupsWorkUnderLease(t *testing.T) {
	t.Parallel()
	// timeout signals its own group, which must not be that of the shell.
	program := shell(token(t), "for i in 1 2 3; do timeout 0.01 sleep 1000; done; exit 7", func(string, string) {})
	program.Lease = leaseFor(time.Hour)
	_, p := start(t, program)
	if exit := done(t, p); exit.Code != 7 {
		t.Errorf("exit = %+v, want code 7", exit)
	}
}

// garbage makes the allocations of makeGarbage escape to the heap.
var garbage []byte

// makeGarbage keeps the garbage collector busy in the background, until it is disabled.
func makeGarbage() {
	debug.SetGCPercent(1)
	go func() {
		percent := []metrics.Sample{{Name: "/gc/gogc:percent"}}
		for {
			metrics.Read(percent)
			if percent[0].Value.Uint64() != 1 {
				return
			}
			garbage = make([]byte, 1<<20)
		}
	}()
}

func TestLeasedRunStartsDuringGarbageCollection(t *testing.T) {
	t.Parallel()
	s, err := supervise.New(supervise.Config{Command: testkit.ReexecCommand("supervise-with-garbage"), Dir: t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}
	for range 20 {
		program := shell(token(t), "true", func(string, string) {})
		program.Lease = leaseFor(time.Hour)
		p, err := s.Start(t.Context(), program)
		if err != nil {
			t.Fatal(err)
		}
		done(t, p)
		p.Release()
	}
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
