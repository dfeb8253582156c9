//go:build integration

package qemu_test

import (
	"path/filepath"
	"strconv"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
)

func TestDiskLimits(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	m.DiskLimits = metalv1.DiskLimits{IOPS: 20}
	g := r.Start(m)
	// enforced runs a command that the limits stretch to at least two seconds. It checks only a
	// lower bound, which a slow machine cannot violate.
	enforced := func(limits metalv1.DiskLimits, command string) {
		t.Helper()
		if got := r.MustProbe("a").DiskLimits; got != limits {
			t.Fatalf("limits = %+v, want %+v", got, limits)
		}
		start := time.Now()
		g.Run("%s", command)
		if took := time.Since(start); took < 1500*time.Millisecond {
			t.Errorf("%q took %v despite %+v", command, took, limits)
		}
	}
	set := func(limits metalv1.DiskLimits) {
		t.Helper()
		if err := r.LimitDisk(t.Context(), "a", limits); err != nil {
			t.Fatal(err)
		}
	}
	enforced(m.DiskLimits, "write 0 163840 1")

	// New limits survive a snapshot and a daemon restart.
	limits := metalv1.DiskLimits{ThroughputMiBps: 1}
	set(limits)
	top := filepath.Join(filepath.Dir(m.Disk.Path), "disk.1.qcow2")
	r.QEMUImg("create", "-q", "-f", "qcow2", "-u", "-b", "disk.0.qcow2", "-F", "qcow2", top, strconv.Itoa(diskBytes))
	r.Own(top, m.Slot)
	if err := r.SwitchOverlay(t.Context(), "a", top); err != nil {
		t.Fatal(err)
	}
	r.Close()
	r.Open()
	enforced(limits, "sum 0 2621440")

	// Removing the limits releases a write that would take over eight minutes.
	set(metalv1.DiskLimits{IOPS: 1})
	g.Send("write 0 2097152 2")
	set(metalv1.DiskLimits{})
	if g.Receive() != "written" || r.MustProbe("a").DiskLimits != (metalv1.DiskLimits{}) {
		t.Error("the limits were not removed")
	}
}
