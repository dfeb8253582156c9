//go:build integration

package qemu_test

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qmp"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/supervisor"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestMain(m *testing.M) {
	qemutest.Main(m, map[string]func([]string){"launch": launch})
}

const diskBytes = 64 << 20

const mib = 1 << 20

func TestLaunchAndKill(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	m.RestartGeneration, m.Compute.CPUMillicores = 7, 1500
	if i := r.MustProbe("a"); i.State != vm.Absent {
		t.Fatalf("instance before launch = %+v", i)
	}
	g := r.Start(m)
	i := r.MustProbe("a")
	if i.State != vm.Running || i.RestartGeneration != 7 || i.Compute != m.Compute || i.Disk != m.Disk.Path || i.StartedAt.IsZero() {
		t.Fatalf("instance = %+v", i)
	}
	if n := g.Run("size"); n != strconv.Itoa(diskBytes) {
		t.Fatalf("disk size = %s", n)
	}
	if err := r.Launch(t.Context(), m); !errors.Is(err, vm.ErrConflict) {
		t.Fatalf("second Launch = %v, want ErrConflict", err)
	}
	if err := r.Remove(t.Context(), "a"); !errors.Is(err, vm.ErrConflict) {
		t.Fatalf("Remove while running = %v, want ErrConflict", err)
	}
	if ids, err := r.Instances(t.Context()); err != nil || len(ids) != 1 || ids[0] != "a" {
		t.Fatalf("instances: %v %v", ids, err)
	}
	for range 2 {
		if err := r.Kill(t.Context(), "a"); err != nil {
			t.Fatal(err)
		}
	}
	if i := r.MustProbe("a"); i.State != vm.Absent {
		t.Fatalf("instance after Kill = %+v", i)
	}
	if ids, err := r.Instances(t.Context()); err != nil || len(ids) != 0 {
		t.Fatalf("instances: %v %v", ids, err)
	}
	if err := r.PowerButton(t.Context(), "a"); !errors.Is(err, vm.ErrConflict) {
		t.Fatalf("power button without a process: %v", err)
	}
}

// identity returns the lock holder, which uniquely identifies the VM's process.
func identity(t *testing.T, r *qemutest.Rig, id string) launcher.Holder {
	t.Helper()
	h, err := launcher.FindHolder(t.Context(), filepath.Join(r.Config.BaseDir, "vms", id))
	if err != nil || h == nil {
		t.Fatalf("%s has no process: %v", id, err)
	}
	return *h
}

func TestVMSurvivesClose(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	g := r.Start(r.Machine("a", 1, diskBytes))
	boot, process := g.Run("boot"), identity(t, r, "a")
	before := r.MustProbe("a")
	r.Close()
	r.Open()
	if after := r.MustProbe("a"); after != before {
		t.Fatalf("instance changed from %+v to %+v", before, after)
	}
	if now := g.Run("boot"); now != boot || identity(t, r, "a") != process {
		t.Fatal("VM restarted")
	}
	// The exit of an adopted process is detected.
	if err := unix.Kill(process.PID, unix.SIGKILL); err != nil {
		t.Fatal(err)
	}
	r.Await("a", vm.Absent)
}

// mustLaunch starts a VM without waiting for it to boot.
func mustLaunch(t *testing.T, r *qemutest.Rig, m vm.Machine) {
	t.Helper()
	if err := r.Launch(t.Context(), m); err != nil {
		t.Fatal(err)
	}
}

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
func launcherProcess(t *testing.T, r *qemutest.Rig, m vm.Machine) (*exec.Cmd, *bufio.Reader) {
	t.Helper()
	c := r.Config
	c.Cgroups, c.Supervisor, c.Logger = nil, nil, nil
	plan, err := json.Marshal(map[string]any{"Config": c, "Machine": m})
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(os.Args[0], "launch", string(plan))
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		cmd.Process.Kill()
		cmd.Wait()
	})
	// Return as the launch begins, so that callers poll its progress before their wait backs off.
	lines := bufio.NewReader(out)
	if line, err := lines.ReadString('\n'); line != "launching\n" {
		t.Fatalf("%s: %v", line, err)
	}
	return cmd, lines
}

func TestVMSurvivesDaemonCrash(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	daemon, out := launcherProcess(t, r, m)
	if line, err := out.ReadString('\n'); line != "launched\n" {
		t.Fatalf("%s: %v", line, err)
	}
	g := r.Attach(m)
	boot := g.Run("boot")
	if err := daemon.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	daemon.Wait()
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
		daemon, _ := launcherProcess(t, r, m)
		// Each file marks a stage of the launch.
		marks := []string{"vms/a/lock", "vms/a/launch.json", "vms/a/qemu.log", "run/1/qmp.sock"}
		wait.NoError(t, "the launch reaches its mark", func() error {
			_, err := os.Lstat(filepath.Join(r.Config.BaseDir, marks[round%len(marks)]))
			return err
		})
		if err := daemon.Process.Kill(); err != nil {
			t.Fatal(err)
		}
		daemon.Wait()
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

func TestRebootAndPowerButton(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	m.Seed = filepath.Join(r.Config.BaseDir, "vms/a/seed.iso")
	if err := os.WriteFile(m.Seed, make([]byte, mib), 0o600); err != nil {
		t.Fatal(err)
	}
	r.Own(m.Seed, 1)
	g := r.Start(m)
	boot, process := g.Run("boot"), identity(t, r, "a")
	if disks := g.Run("disks"); disks != "disk seed" {
		t.Errorf("disk order = %s", disks)
	}
	if id := g.Run("uuid"); id != m.Hardware.UUID {
		t.Errorf("the guest's UUID is %s, want %s", id, m.Hardware.UUID)
	}
	// A guest reboot keeps the process.
	g.Send("reboot")
	g.AwaitBoots(2)
	if g.Run("boot") == boot {
		t.Error("guest did not reboot")
	}
	if i := r.MustProbe("a"); i.State != vm.Running || identity(t, r, "a") != process {
		t.Errorf("instance = %+v", i)
	}
	if err := r.PowerButton(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	r.Await("a", vm.Halted)
	if identity(t, r, "a") != process {
		t.Error("process was replaced")
	}
	r.Close()
	r.Open()
	if i := r.MustProbe("a"); i.State != vm.Halted {
		t.Errorf("instance after restart = %+v", i)
	}
}

func TestProcessExitIsDetected(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	mustLaunch(t, r, r.Machine("a", 1, diskBytes))
	process := identity(t, r, "a")
	if err := unix.Kill(process.PID, unix.SIGKILL); err != nil {
		t.Fatal(err)
	}
	r.Await("a", vm.Absent)
	// The kernel releases the lock before the process can be reaped.
	wait.Until(t, "the process is reaped", func() (uint64, bool) {
		start, err := launcher.StartTime(process.PID)
		return start, err != nil || start != process.Start
	})
}

func TestPauseAndResume(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	g := r.Start(r.Machine("a", 1, diskBytes))
	boot := g.Run("boot")
	for range 2 {
		if err := r.Pause(t.Context(), "a"); err != nil {
			t.Fatal(err)
		}
	}
	r.Await("a", vm.Paused)
	r.Close()
	r.Open()
	r.Await("a", vm.Paused)
	for range 2 {
		if err := r.Resume(t.Context(), "a"); err != nil {
			t.Fatal(err)
		}
	}
	r.Await("a", vm.Running)
	if g.Run("boot") != boot {
		t.Fatal("guest rebooted")
	}
	g.Send("poweroff")
	r.Await("a", vm.Halted)
}

func TestGrowDisk(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	g := r.Start(r.Machine("a", 1, diskBytes))
	for _, bytes := range []int64{2 * diskBytes, 2 * diskBytes, diskBytes} {
		if err := r.GrowDisk(t.Context(), "a", bytes); err != nil {
			t.Fatal(err)
		}
	}
	wait.Until(t, "the guest sees the larger disk", func() (string, bool) {
		size := g.Run("size")
		return size, size == strconv.Itoa(2*diskBytes)
	})
	g.Run("write %d %d 1", 2*diskBytes-mib, mib)
	if g.Run("sum %d %d", 2*diskBytes-mib, mib) != qemutest.Sum(1, mib) {
		t.Fatal("checksum mismatch at the end of the disk")
	}
}

func TestFullHostDiskPausesGuest(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	small := filepath.Join(r.Config.BaseDir, "small")
	if err := os.Mkdir(small, 0o711); err != nil {
		t.Fatal(err)
	}
	if err := unix.Mount("tmpfs", small, "tmpfs", 0, "size=4m,mode=711"); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		r.Kill(context.Background(), "a")
		if err := unix.Unmount(small, 0); err != nil {
			t.Error(err)
		}
	})
	m.Disk.Path = filepath.Join(small, "disk.0.qcow2")
	r.QEMUImg("create", "-q", "-f", "qcow2", m.Disk.Path, strconv.Itoa(diskBytes))
	r.Own(m.Disk.Path, 1)
	g := r.Start(m)
	g.Send(fmt.Sprintf("write 0 %d 3", 8*mib))
	r.Await("a", vm.Stuck)
	if err := unix.Mount("tmpfs", small, "tmpfs", unix.MS_REMOUNT, "size=64m,mode=711"); err != nil {
		t.Fatal(err)
	}
	if err := r.Resume(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	if g.Receive() != "written" || g.Run("sum 0 %d", 8*mib) != qemutest.Sum(3, 8*mib) {
		t.Fatal("disk checksum mismatch")
	}
	r.Await("a", vm.Running)
}

func TestHungProcess(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	mustLaunch(t, r, r.Machine("a", 1, diskBytes))
	if err := unix.Kill(identity(t, r, "a").PID, unix.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	r.Close()
	r.Config.CommandTimeout = time.Second
	r.Open()
	if _, err := r.Probe(t.Context(), "a"); !errors.Is(err, qmp.ErrUnresponsive) {
		t.Fatalf("probe of a hung process: %v", err)
	}
	if ids, err := r.Instances(t.Context()); err != nil || len(ids) != 1 {
		t.Fatalf("instances: %v %v", ids, err)
	}
	r.Close()
	r.Config.CommandTimeout = wait.Timeout
	r.Open()
	if err := r.Kill(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	if i := r.MustProbe("a"); i.State != vm.Absent {
		t.Fatalf("instance after Kill = %+v", i)
	}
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
			if i := r.MustProbe("a"); i.State != vm.Absent {
				t.Fatalf("instance = %+v", i)
			}
			reason, err := os.ReadFile(filepath.Join(r.Config.BaseDir, "vms", "a", "qemu.log"))
			if err != nil || !strings.Contains(strings.ToLower(string(reason)), strings.ToLower(strings.TrimPrefix(name, "Failed to "))) {
				t.Fatalf("qemu.log lacks the cause: %s %v", reason, err)
			}
			if !strings.Contains(log.String(), "qemu.log") || strings.Contains(log.String(), r.Config.BaseDir) {
				t.Fatalf("daemon log must mention qemu.log and no host paths: %s", log.String())
			}
		})
	}
	mustLaunch(t, r, m)
}

func TestProcessIsUnprivileged(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	namespace := filepath.Join(r.Config.BaseDir, "ns")
	createNamespace(t, namespace, "tap0", qemutest.UIDBase+1)
	m := r.Machine("a", 1, diskBytes)
	m.Link = network.Link{Namespace: namespace, Tap: "tap0", MTU: 1400}
	m.Compute.CPUMillicores = 1500
	mustLaunch(t, r, m)
	pid := identity(t, r, "a").PID
	proc := func(name string) string {
		data, err := os.ReadFile(fmt.Sprintf("/proc/%d/%s", pid, name))
		if err != nil {
			t.Fatal(err)
		}
		return string(data)
	}
	uid, gid := strconv.Itoa(qemutest.UIDBase+1), strconv.Itoa(qemutest.UIDBase)
	for line, want := range map[string]string{
		"Uid": strings.Repeat(uid+" ", 4), "Gid": strings.Repeat(gid+" ", 4), "Groups": "", "NoNewPrivs": "1", "Seccomp": "2",
		"CapEff": "0000000000000000", "CapPrm": "0000000000000000",
	} {
		_, value, _ := strings.Cut(proc("status"), "\n"+line+":")
		value, _, _ = strings.Cut(value, "\n")
		if strings.Join(strings.Fields(value), " ") != strings.TrimSpace(want) {
			t.Errorf("%s is %q, want %q", line, value, want)
		}
	}
	inside, err := os.Stat(fmt.Sprintf("/proc/%d/ns/net", pid))
	if err != nil {
		t.Fatal(err)
	}
	if wanted, err := os.Stat(namespace); err != nil || !os.SameFile(inside, wanted) {
		t.Errorf("wrong network namespace: %v", err)
	}
	if limits := proc("limits"); !regexp.MustCompile(`Max core file size +0 +0`).MatchString(limits) {
		t.Errorf("core dumps are enabled: %s", limits)
	}
	groups := proc("cgroup")
	if !strings.Contains(groups, "/freehold-"+r.Config.NamePrefix+"/1\n") {
		t.Errorf("cgroups = %s", groups)
	}
	err = filepath.WalkDir(filepath.Join(r.Config.BaseDir), func(path string, e fs.DirEntry, err error) error {
		info, infoErr := os.Lstat(path)
		if err != nil || infoErr != nil {
			return errors.Join(err, infoErr)
		}
		readable := info.Mode().Perm()&0o004 != 0
		if readable && path != namespace {
			t.Errorf("%s has mode %v", path, info.Mode())
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}

func TestNoResourceLeaks(t *testing.T) {
	r := qemutest.New(t)
	descriptors := func() int {
		entries, err := os.ReadDir("/proc/self/fd")
		if err != nil {
			t.Fatal(err)
		}
		return len(entries)
	}
	before, goroutines := 0, 0
	for round := range 4 {
		m := r.Machine("a", 1, diskBytes)
		if err := r.Launch(t.Context(), m); err != nil {
			t.Fatal(err)
		}
		for range 3 {
			r.MustProbe("a")
		}
		if err := r.Kill(t.Context(), "a"); err != nil {
			t.Fatal(err)
		}
		if err := r.Remove(t.Context(), "a"); err != nil {
			t.Fatal(err)
		}
		r.Close()
		if round == 0 {
			before, goroutines = descriptors(), runtime.NumGoroutine()
		}
		// Goroutines exit asynchronously.
		wait.Until(t, fmt.Sprintf("round %d: at most %d open files and %d goroutines", round, before, goroutines), func() ([]int, bool) {
			files, running := descriptors(), runtime.NumGoroutine()
			return []int{files, running}, files <= before && running <= goroutines
		})
		r.Open()
	}
	left := map[string]bool{}
	filepath.WalkDir(r.Config.BaseDir, func(path string, e fs.DirEntry, err error) error {
		if err == nil && !e.IsDir() {
			left[filepath.Base(path)] = true
		}
		return err
	})
	for name := range left {
		if name != "disk.0.qcow2" && name != "serial.log" {
			t.Errorf("leaked file %s", name)
		}
	}
	if entries, err := os.ReadDir(filepath.Join(r.Config.BaseDir, "run")); err != nil || len(entries) > 0 {
		t.Errorf("leaked sockets: %v %v", entries, err)
	}
	if r.Config.Cgroups.Close() != nil {
		t.Error("leaked cgroups")
	}
}
