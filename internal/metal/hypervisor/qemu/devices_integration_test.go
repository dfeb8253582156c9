//go:build integration

package qemu_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

func TestSATADiskAndCDDrives(t *testing.T) {
	t.Parallel()
	r := &viewRig{Rig: qemutest.New(t), t: t, scratch: 1 << 30}
	m := r.Machine("a", 1, viewBytes)
	dir := filepath.Dir(m.Disk.Path)
	disc := func(name string) image.Files {
		path := filepath.Join(dir, name)
		r.must(os.WriteFile(path, make([]byte, 1<<20), 0o644))
		return image.Files{RootFS: path, Format: image.Raw}
	}
	wantOpen := func(want ...string) {
		t.Helper()
		process, err := launcher.FindHolder(t.Context(), dir)
		r.must(err)
		descriptors, err := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", process.PID))
		r.must(err)
		var got []string
		for _, fd := range descriptors {
			if path, _ := os.Readlink(fd); strings.HasSuffix(path, ".iso") {
				got = append(got, filepath.Base(path))
			}
		}
		slices.Sort(got)
		if !slices.Equal(got, want) {
			t.Fatalf("QEMU has opened %v, want %v", got, want)
		}
	}
	m.Paused = true
	m.DiskLimits.IOPS = 500
	m.Hardware.Devices = metalv1.Devices{DiskBus: metalv1.DiskSATA, CDDrives: 2, Display: true}
	m.CDs = map[int]image.Files{0: disc("a,b.iso")}
	mustLaunch(t, r.Rig, m)
	wantOpen("a,b.iso")
	if got := r.MustProbe("a"); got.Disk != m.Disk.Path || got.DiskLimits != m.DiskLimits {
		t.Errorf("the process has the disk %s with the limits %+v", got.Disk, got.DiskLimits)
	}

	r.open("backup", "")
	r.must(r.ChangeCDs(t.Context(), "a", map[int]image.Files{0: disc("c.iso"), 1: disc("d.iso")}))
	wantOpen("c.iso", "d.iso")
	r.close()
	r.must(r.GrowDisk(t.Context(), "a", 2*viewBytes))
	r.must(r.ChangeCDs(t.Context(), "a", nil))
	wantOpen()
}

func TestFailedTPMDoesNotMigrateLive(t *testing.T) {
	t.Parallel()
	r := &viewRig{Rig: qemutest.New(t), t: t}
	m := r.Machine("a", 1, viewBytes)
	m.Paused = true
	mustLaunch(t, r.Rig, m)
	r.must(os.WriteFile(filepath.Join(filepath.Dir(m.Disk.Path), "qemu.log"), []byte("libtpms/tpm2: Entering failure mode"), 0o600))
	if _, err := r.SendLive(t.Context(), "a", vm.SendOptions{}, nil); err == nil || !strings.Contains(err.Error(), "TPM has failed") {
		t.Errorf("SendLive = %v", err)
	}
}
