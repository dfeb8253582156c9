//go:build integration && soak

package storage_test

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

// lastCounter returns the highest number that the guest's command churn has written to a disk.
func lastCounter(disk []byte) (n uint64) {
	for at := 0; at < len(disk); at += extent.BlockSize {
		n = max(n, binary.BigEndian.Uint64(disk[at:]))
	}
	return n
}

// openFiles returns the files under dir that any process has open.
func openFiles(dir string) (paths string) {
	links, _ := filepath.Glob("/proc/[0-9]*/fd/*")
	for _, link := range links {
		if path, _ := os.Readlink(link); strings.HasPrefix(path, dir) {
			paths += path + "\n"
		}
	}
	return paths
}

//soak:part backups
func TestRestorePointsDuringWrites(t *testing.T) {
	r, ctx := qemutest.New(t), t.Context()
	machine := r.Machine("a", 1, modelMiB*mib)
	fx := &fixture{t: t, base: r.Config.BaseDir, totalMiB: 1 << 20}
	fx.open()
	fx.disks.Hypervisor = r
	fx.disks.GID = qemutest.UIDBase
	m := newModel(fx)
	t.Cleanup(func() {
		log, _ := os.ReadFile(filepath.Join(m.base, "vms", "a", "qemu.log"))
		t.Logf("QEMU's log: %s", log)
	})
	volume := func() vm.VolumeDevice {
		device, err := m.volumes().Grant(m.record.Spec.Attachments[0], qemutest.UIDBase+1)
		m.must(err)
		return device
	}
	m.capture("before") // QEMU opens these layers implicitly
	machine.Disk.Path = m.filesAt("").Disks[0].Path
	machine.Volumes = []vm.VolumeDevice{volume()}
	machine.DiskLimits.IOPS = 200
	g := r.Start(machine)
	m.must(r.PlugVolume(ctx, "a", volume())) // sets its limits
	g.Run("volume")
	g.Run("churn %d", modelMiB*mib)
	saved := map[string][2][]byte{"before": m.read("before")}
	for round := range 30 {
		count := g.Run("count")
		wait.Until(t, "the guest writes", func() (string, bool) { return count, g.Run("count") != count })
		id := fmt.Sprint(round)
		m.capture(id)
		saved[id] = m.read(id)
		if boot, data := lastCounter(saved[id][0]), lastCounter(saved[id][1]); boot-data > 1 {
			t.Fatalf("the boot disk was captured at write %d, and the volume at write %d", boot, data)
		}
		if round < 2 {
			continue
		}
		m.release(round % 4)
		for range round % 7 {
			m.disks.Flatten(ctx)
			m.must(r.Pause(ctx, "a"))
			m.must(r.Resume(ctx, "a"))
		}
		if round%5 == 0 {
			r.Close()
			r.Open()
			m.record.Spec.Attachments[0].SizeMiB++
			m.record.Status.Checkpoint.VolumeMiB["data"]++
			m.must(r.PlugVolume(ctx, "a", volume()))
		}
		if round%3 == 0 {
			continue // the next capture cancels the merge
		}
		m.merge(len(m.points) + 1)
		for id := range m.points {
			if got := m.read(id); !bytes.Equal(got[0], saved[id][0]) || !bytes.Equal(got[1], saved[id][1]) {
				t.Fatalf("restore point %s has changed", id)
			}
		}
	}
	if open := openFiles(m.base); strings.Contains(open, "qcow2 (deleted)") {
		t.Errorf("deleted layers still take space:\n%s", open)
	}
	m.must(r.UnplugVolume(ctx, "a", 1))
	if open := openFiles(m.volumes().Dir()); open != "" {
		t.Errorf("the detached volume is still open:\n%s", open)
	}
}
