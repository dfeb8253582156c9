//go:build integration

package qemu_test

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/supervisor"
	"freehold.dev/freehold/internal/metal/vm"
)

// recordingSupervisor remembers the last service.
type recordingSupervisor struct {
	supervisor.Detached
	last supervisor.Service
}

func (r *recordingSupervisor) Start(ctx context.Context, s supervisor.Service) (int, error) {
	r.last = s
	return supervisor.Detached{}.Start(ctx, s)
}

func TestStopCommandShutsGuestDown(t *testing.T) {
	t.Parallel()
	units := &recordingSupervisor{}
	r := qemutest.New(t, func(c *qemu.Config) { c.Supervisor = units })
	m := r.Machine("a", 1, diskBytes)
	r.Start(m)
	if err := r.Pause(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	stop := func(mainPID any, want vm.InstanceState) {
		t.Helper()
		r.Close()
		cmd := exec.CommandContext(t.Context(), units.last.Stop[0], units.last.Stop[1:]...)
		cmd.Env = []string{fmt.Sprint("MAINPID=", mainPID)}
		out, err := cmd.CombinedOutput()
		r.Open()
		if i := r.MustProbe("a"); err != nil || i.State != want {
			t.Fatalf("MAINPID=%v: state = %s, want %s: %v: %s", mainPID, i.State, want, err, out)
		}
	}
	kill := func(want bool) {
		t.Helper()
		if err := r.Kill(t.Context(), "a"); err != nil {
			t.Fatal(err)
		}
		if i := r.MustProbe("a"); i.StoppedByHost != want {
			t.Errorf("instance = %+v, want StoppedByHost = %t", i, want)
		}
	}
	// The unit of an earlier process leaves this one alone.
	stop("", vm.Paused)
	stop(os.Getpid(), vm.Paused)
	stop(identity(t, r, "a").PID, vm.Halted)
	kill(true)

	mustLaunch(t, r, m)
	boot := identity(t, r, "a").BootID
	kill(false)

	// Simulate a power loss.
	path := filepath.Join(r.Config.BaseDir, "vms", "a", "lock")
	lock, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for _, left := range [][]byte{nil, bytes.Replace(lock, []byte(boot), []byte("earlier"), 1)} {
		if err := os.WriteFile(path, left, 0o600); err != nil {
			t.Fatal(err)
		}
		kill(true)
	}
}
