//go:build integration

package qemu_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qmp"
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
