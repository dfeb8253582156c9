//go:build integration

package qemu_test

import (
	"path/filepath"
	"strconv"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestDiskLimits(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	m.DiskLimits = metalv1.DiskLimits{ThroughputMiBps: 7, IOPS: 2000}
	g := r.Start(m)
	// Probe returns what QEMU reports for the guest's device.
	check := func(when string, want metalv1.DiskLimits) {
		t.Helper()
		if got := r.MustProbe("a").DiskLimits; got != want {
			t.Fatalf("limits %s = %+v, want %+v", when, got, want)
		}
	}
	set := func(limits metalv1.DiskLimits) {
		t.Helper()
		if err := r.LimitDisk(t.Context(), "a", limits); err != nil {
			t.Fatal(err)
		}
		check("after a change", limits)
	}
	writes := func() int64 {
		t.Helper()
		return wait.Until(t, "QEMU reports the disk's usage", func() (*metalv1.Usage, bool) {
			u, err := r.Usage(t.Context(), "a")
			return u, err == nil && u != nil && u.Disk != nil
		}).Disk.WriteOperations
	}
	check("at launch", m.DiskLimits)
	g.Run("write 0 40960 1")
	before := writes()

	// Limits and counters survive a snapshot and a daemon restart.
	limits := metalv1.DiskLimits{IOPS: 1}
	set(limits)
	top := filepath.Join(filepath.Dir(m.Disk.Path), "disk.1.qcow2")
	r.QEMUImg("create", "-q", "-f", "qcow2", "-u", "-b", "disk.0.qcow2", "-F", "qcow2", top, strconv.Itoa(diskBytes))
	r.Own(top, m.Slot)
	if err := r.SwitchOverlays(t.Context(), "a", map[int]string{0: top}); err != nil {
		t.Fatal(err)
	}
	r.Close()
	r.Open()
	check("after a snapshot and a restart", limits)
	if now := writes(); before != 10 || now != before {
		t.Fatalf("write operations went from %d to %d, want 10 throughout", before, now)
	}

	// Removing the limits releases 512 writes, which would otherwise take over eight minutes.
	g.Send("write 0 2097152 2")
	wait.Until(t, "the guest is writing", func() (int64, bool) { n := writes(); return n, n > before })
	set(metalv1.DiskLimits{})
	if reply := g.Receive(); reply != "written" {
		t.Errorf("guest replied %q", reply)
	}
}
