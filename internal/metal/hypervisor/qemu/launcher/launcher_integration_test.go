//go:build integration

package launcher

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestLaunchErrors(t *testing.T) {
	good := plan("/bin/true")
	for _, c := range []struct {
		change func(*Plan)
		want   string
	}{
		{func(p *Plan) { p.UID = 0 }, "non-root"},
		{func(p *Plan) { p.GID = 0 }, "non-root"},
		{func(p *Plan) { p.Argv = nil }, "a command"},
		{func(p *Plan) { p.Argv = []string{"/nowhere/qemu"} }, "run /nowhere/qemu: no such file"},
		{func(p *Plan) { p.Namespace = "/nowhere" }, "enter network namespace: open /nowhere: no such file"},
		{func(p *Plan) { p.Namespace = "/etc/passwd" }, "enter network namespace: invalid argument"},
		{func(p *Plan) { p.Taps = []Tap{{Name: "tap0", FD: TapFD, Queues: 1}} }, "open tap device tap0: look up device: no such device"},
		{func(p *Plan) { p.CgroupFiles = []string{"/nowhere/cgroup.procs"} }, "join cgroup"},
		{func(p *Plan) { p.Sockets = []string{"/nowhere/qmp.sock"} }, "listen on /nowhere/qmp.sock"},
	} {
		p := good
		c.change(&p)
		dir := newVMDir(t, p)
		if out, err := run(t, dir); err == nil || !strings.Contains(out, c.want) {
			t.Errorf("want %q, got %q: %v", c.want, out, err)
		}
		if h, err := FindHolder(t.Context(), dir); err != nil || h != nil {
			t.Errorf("lock still held after %q: %+v %v", c.want, h, err)
		}
	}
	if out, err := run(t, newVMDir(t, good)); err != nil {
		t.Errorf("valid plan failed: %v %s", err, out)
	}
}

func TestInheritedState(t *testing.T) {
	p := plan("/bin/sh", "-c", "id -u; id -g; id -G; ls -l /proc/self/fd; cat /proc/net/dev; pwd; env")
	socket := filepath.Join(t.TempDir(), "s.sock")
	p.Sockets, p.Groups = []string{socket}, []int{44}
	out, err := run(t, newVMDir(t, p))
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	for _, want := range []string{"200001\n200000\n200000 44\n", fmt.Sprintf(" %d -> /", LockFD), fmt.Sprintf(" %d -> socket:", SocketFD), "\n/\n", "HOME=/"} {
		if !strings.Contains(out, want) {
			t.Errorf("%q is not in %s", want, out)
		}
	}
	if strings.Contains(out, "eth0") || strings.Contains(out, fmt.Sprintf(" %d -> ", TapFD)) {
		t.Errorf("unexpected network device: %s", out)
	}
	if info, err := os.Stat(socket); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the socket: %v %v", info, err)
	}
}

func TestLockHeldUntilExit(t *testing.T) {
	dir := newVMDir(t, plan("/bin/cat"))
	cmd := exec.Command(os.Args[0], "vm-exec", dir)
	in, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	child := proctest.Start(t, cmd)
	ctx := t.Context()
	h := wait.Until(t, "the launcher holds the lock", func() (*Holder, bool) {
		h, err := FindHolder(ctx, dir)
		if err != nil {
			t.Fatal(err)
		}
		return h, h != nil
	})
	if h.PID != child.PID() || h.Slot != 3 || time.Since(h.StartedAt) > time.Hour {
		t.Fatalf("holder = %+v", h)
	}
	wait.Until(t, "the launcher executes the command", func() ([]byte, bool) {
		line, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", h.PID))
		return line, err == nil && bytes.HasPrefix(line, []byte("/bin/cat"))
	})
	if _, err := NewClaim(dir, 3); !errors.Is(err, ErrHeld) {
		t.Fatalf("NewClaim = %v, want ErrHeld", err)
	}
	if out, err := run(t, dir); err == nil || !strings.Contains(out, ErrHeld.Error()) {
		t.Fatalf("a second launcher: %v %s", err, out)
	}
	again, err := FindHolder(ctx, dir)
	if err != nil || again == nil || *again != *h {
		t.Fatalf("holder changed to %+v: %v", again, err)
	}
	in.Close()
	child.Wait()
	if h, err := FindHolder(ctx, dir); err != nil || h != nil {
		t.Fatalf("lock still held after exit: %+v %v", h, err)
	}
	c, err := OpenClaim(dir)
	if err != nil || c.Holder.Slot != 3 {
		t.Fatalf("%+v %v", c, err)
	}
	c.Release()
}

func TestTPMEndsWithAFailedLaunch(t *testing.T) {
	p := plan("/nowhere/qemu")
	// The shell takes swtpm's first argument for the name of a script.
	p.TPM = &TPM{Binary: "/bin/sh", Dir: t.TempDir()}
	script := filepath.Join(p.TPM.Dir, "socket")
	err := errors.Join(os.WriteFile(script, []byte("sleep 30; echo survived >&2"), 0o644), os.Chmod(filepath.Dir(p.TPM.Dir), 0o755))
	if err != nil {
		t.Fatal(err)
	}
	dir := newVMDir(t, p)
	if out, _ := run(t, dir); strings.TrimSpace(out) != "launch: run /nowhere/qemu: no such file or directory" {
		t.Errorf("output = %q", out)
	}
	if h, err := FindHolder(t.Context(), dir); err != nil || h != nil {
		t.Errorf("lock still held: %+v %v", h, err)
	}
}
