//go:build integration

package qemu_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/supervisor"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// launch runs in a subprocess. It launches a VM and blocks until killed.
func launch(arguments []string) {
	var plan struct {
		Config  qemu.Config
		Machine vm.Machine
	}
	fail := func(err error) {
		if err != nil {
			fmt.Println(err) //nolint:forbidigo // read by the parent test
			os.Exit(1)
		}
	}
	fail(json.Unmarshal([]byte(arguments[0]), &plan))
	plan.Config.Supervisor, plan.Config.Logger = supervisor.Detached{}, slog.New(slog.NewTextHandler(os.Stdout, nil))
	h, err := qemu.New(plan.Config)
	fail(err)
	fmt.Println("launching") //nolint:forbidigo // read by the parent test
	fail(h.Launch(context.Background(), plan.Machine))
	fmt.Println("launched") //nolint:forbidigo // read by the parent test
	select {}
}

// launcherProcess starts another process that launches the machine.
func launcherProcess(t *testing.T, r *qemutest.Rig, m vm.Machine) *proctest.Process {
	t.Helper()
	c := r.Config
	c.Cgroups, c.Supervisor, c.Logger = nil, nil, nil
	plan, err := json.Marshal(map[string]any{"Config": c, "Machine": m})
	if err != nil {
		t.Fatal(err)
	}
	daemon := proctest.Start(t, exec.Command(os.Args[0], "launch", string(plan)))
	// Return as the launch begins, so that callers poll its progress before their wait backs off.
	if line := daemon.NextLine(); line != "launching" {
		t.Fatalf("the daemon printed %q", line)
	}
	return daemon
}

func TestVMSurvivesDaemonCrash(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	daemon := launcherProcess(t, r, m)
	if line := daemon.NextLine(); line != "launched" {
		t.Fatalf("the daemon printed %q", line)
	}
	g := r.Attach(m)
	boot := g.Run("boot")
	daemon.Kill()
	if i := r.MustProbe("a"); i.State != vm.Running {
		t.Fatalf("instance = %+v", i)
	}
	if g.Run("boot") != boot {
		t.Fatal("guest rebooted")
	}
	if err := r.Launch(t.Context(), m); !errors.Is(err, vm.ErrConflict) {
		t.Fatalf("launched twice: %v", err)
	}
	if err := r.Kill(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	if i := r.MustProbe("a"); i.State != vm.Absent {
		t.Fatalf("instance after Kill = %+v", i)
	}
}

// Killing the daemon at any stage of a launch must leave at most one process, which the next daemon
// adopts.
func TestInterruptedLaunch(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	for round := range 12 {
		daemon := launcherProcess(t, r, m)
		// Each file marks a stage of the launch.
		marks := []string{"vms/a/lock", "vms/a/launch.json*", "vms/a/qemu.log", "run/1/qmp.sock"}
		wait.Until(t, "the launch reaches its mark", func() ([]string, bool) {
			files, _ := filepath.Glob(filepath.Join(r.Config.BaseDir, marks[round%len(marks)]))
			return files, len(files) > 0
		})
		daemon.Kill()
		if round%2 == 0 {
			// No process may start after Kill.
			if err := r.Kill(t.Context(), "a"); err != nil {
				t.Fatal(err)
			}
			if err := r.Remove(t.Context(), "a"); err != nil {
				t.Fatal(err)
			}
			// A late launcher exits on its own.
			untilProcesses(t, 0, r.Config.BaseDir+"/vms/a")
			if i := r.MustProbe("a"); i.State != vm.Absent {
				t.Fatalf("round %d: instance = %+v", round, i)
			}
			continue
		}
		for i := r.MustProbe("a"); i.State == vm.Absent; i = r.MustProbe("a") {
			if err := r.Launch(t.Context(), m); err != nil && !errors.Is(err, vm.ErrConflict) {
				t.Fatal(err)
			}
		}
		// The VM is paused if the daemon died before sending "cont".
		if i := r.MustProbe("a"); i.State != vm.Running && i.State != vm.Paused {
			t.Fatalf("round %d: instance = %+v", round, i)
		}
		untilProcesses(t, 1, "guest=a", r.Config.BaseDir)
		if err := r.Kill(t.Context(), "a"); err != nil {
			t.Fatal(err)
		}
		if err := r.Remove(t.Context(), "a"); err != nil {
			t.Fatal(err)
		}
	}
}

func TestConcurrentLaunch(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	other, err := qemu.New(r.Config)
	if err != nil {
		t.Fatal(err)
	}
	results := make(chan error)
	launchers := []*qemu.Hypervisor{r.Hypervisor, other, r.Hypervisor, other}
	for _, h := range launchers {
		go func() { results <- h.Launch(t.Context(), m) }()
	}
	succeeded := 0
	for range launchers {
		switch err := <-results; {
		case err == nil:
			succeeded++
		case !errors.Is(err, vm.ErrConflict) && !errors.Is(err, qemu.ErrLaunch):
			t.Errorf("%v", err)
		}
	}
	if succeeded > 1 {
		t.Fatalf("%d succeeded", succeeded)
	}
	// QMP serves one client at a time.
	other.Close()
	if i := r.MustProbe("a"); i.State != vm.Running {
		t.Fatalf("instance = %+v", i)
	}
	untilProcesses(t, 1, "guest=a", r.Config.BaseDir)
}

func TestLaunchFailureIsLogged(t *testing.T) {
	t.Parallel()
	var log bytes.Buffer
	r := qemutest.New(t, func(c *qemu.Config) { c.Logger = slog.New(slog.NewTextHandler(&log, nil)) })
	m := r.Machine("a", 1, diskBytes)
	for name, broken := range map[string]func(m *vm.Machine){
		"Failed to open": func(m *vm.Machine) {},
		"No such file":   func(m *vm.Machine) { m.Link.Namespace = "/run/netns/there-is-none" },
		"no such device": func(m *vm.Machine) { m.Link.Tap = "tap-none" },
	} {
		t.Run(name, func(t *testing.T) {
			log.Reset()
			bad := m
			broken(&bad)
			if name == "Failed to open" {
				if err := os.Chown(m.Disk.Path, 0, 0); err != nil {
					t.Fatal(err)
				}
				defer r.Own(m.Disk.Path, 1)
			}
			err := r.Launch(t.Context(), bad)
			if !errors.Is(err, qemu.ErrLaunch) || strings.Contains(err.Error(), r.Config.BaseDir) {
				t.Fatalf("launch: %v", err)
			}
			cause := strings.ToLower(strings.TrimPrefix(name, "Failed to "))
			if !strings.Contains(strings.ToLower(err.Error()), cause) {
				t.Fatalf("the error lacks the cause: %v", err)
			}
			if i := r.MustProbe("a"); i.State != vm.Absent {
				t.Fatalf("instance = %+v", i)
			}
			reason, err := os.ReadFile(filepath.Join(r.Config.BaseDir, "vms", "a", "qemu.log"))
			if err != nil || !strings.Contains(strings.ToLower(string(reason)), cause) {
				t.Fatalf("qemu.log lacks the cause: %s %v", reason, err)
			}
			if !strings.Contains(strings.ToLower(log.String()), cause) || strings.Contains(log.String(), r.Config.BaseDir) {
				t.Fatalf("daemon log must have the cause and no host paths: %s", log.String())
			}
		})
	}
	mustLaunch(t, r, m)
}
