//go:build integration

package qemu_test

import (
	"bytes"
	"context"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"testing"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest/guest/content"
	"freehold.dev/freehold/internal/metal/vm"
)

const viewBytes = 16 << 20

// viewRig is a guest with a boot disk and a volume, and a backup of each.
type viewRig struct {
	*qemutest.Rig
	t       *testing.T
	machine vm.Machine
	guest   *qemutest.Guest
	scratch int64
	backups [2][]byte
	// disconnect closes the sockets of the last view, as the death of the daemon would.
	disconnect context.CancelFunc
}

func newViewRig(t *testing.T) *viewRig {
	r := &viewRig{Rig: qemutest.New(t), t: t, scratch: 1 << 30, backups: [2][]byte{make([]byte, viewBytes), make([]byte, viewBytes)}}
	r.machine = r.Machine("a", 1, viewBytes)
	dir := filepath.Dir(r.machine.Disk.Path)
	volume := vm.VolumeDevice{LUN: 1, SizeMiB: viewBytes >> 20, Path: filepath.Join(dir, "data.qcow2"),
		Name: "data"}
	r.QEMUImg("create", "-q", "-f", "qcow2", volume.Path, strconv.Itoa(viewBytes))
	r.Own(volume.Path, 1)
	r.machine.Volumes = []vm.VolumeDevice{volume}
	t.Cleanup(func() {
		if log, _ := os.ReadFile(filepath.Join(dir, "qemu.log")); t.Failed() {
			t.Logf("QEMU's log: %s", log)
		}
	})
	r.guest = r.Start(r.machine)
	r.guest.Run("volume")
	return r
}

func (r *viewRig) must(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

func (r *viewRig) tryOpen(ctx context.Context, id, since string) (map[int]vm.DiskView, error) {
	lifetime, disconnect := context.WithCancel(r.t.Context())
	r.disconnect = disconnect
	return r.OpenView(ctx, lifetime, "a", vm.ViewOptions{
		ID: id, Since: since, Bytes: map[int]int64{0: viewBytes, 1: viewBytes}, UID: qemutest.UIDBase + 1, ScratchBytes: r.scratch,
		Quiesce: func(capture func() error) error { return capture() },
	})
}

func (r *viewRig) open(id, since string) map[int]vm.DiskView {
	r.t.Helper()
	views, err := r.tryOpen(r.t.Context(), id, since)
	r.must(err)
	return views
}

func (r *viewRig) close() {
	r.t.Helper()
	r.disconnect()
	r.must(r.CloseView(r.t.Context(), "a"))
}

func (r *viewRig) restartDaemon() {
	r.disconnect()
	r.Close()
	r.Open()
}

// backUp applies a view to the backup of a disk, and returns how many bytes its extents cover.
func (r *viewRig) backUp(lun int, view vm.DiskView) (covered int64, err error) {
	if !view.Incremental {
		clear(r.backups[lun])
	}
	for e, err := range view.Extents {
		if err != nil {
			return 0, err
		}
		clear(r.backups[lun][e.Offset:e.End()])
		copy(r.backups[lun][e.Offset:], e.Data)
		covered += e.Length
	}
	return covered, nil
}

func (r *viewRig) onBothDisks(format string, arguments ...any) {
	r.t.Helper()
	for _, disk := range []string{"root", "volume"} {
		r.guest.Run("%s", disk)
		r.guest.Run(format, arguments...)
	}
}

func TestViews(t *testing.T) {
	t.Parallel()
	const block = 64 << 10
	r := newViewRig(t)
	disk := make([]byte, viewBytes)
	write := func(n int, seed uint64) {
		r.onBothDisks("write %d 4096 %d", n*block, seed)
		io.ReadFull(content.Of(seed), disk[n*block:][:4096])
	}
	check := func(views map[int]vm.DiskView, want []byte, incremental bool, blocks int64) {
		t.Helper()
		for lun := range r.backups {
			covered, err := r.backUp(lun, views[lun])
			equal := bytes.Equal(r.backups[lun], want)
			if err != nil || !equal || covered != blocks*block || views[lun].Incremental != incremental {
				t.Fatalf("disk %d: equal %v, incremental %v, %d blocks, error %v", lun, equal, views[lun].Incremental, covered/block, err)
			}
		}
		r.close()
	}
	for n := range 6 {
		write(n, 1)
	}
	want := bytes.Clone(disk)
	views := r.open("full", "unknown")
	write(0, 2)
	for range views[1].Extents {
		break
	}
	check(views, want, false, 6)
	r.onBothDisks("discard %d %d", block, block)
	clear(disk[block : 2*block])

	// The daemon dies with replies unread. The guest can still be paused, and no change is lost.
	for range r.open("failed", "")[1].Extents {
		break
	}
	r.restartDaemon()
	r.must(r.Pause(t.Context(), "a"))
	r.must(r.Resume(t.Context(), "a"))
	if got := r.MustProbe("a").Disk; got != r.machine.Disk.Path {
		t.Errorf("the active layer is %s during a view", got)
	}
	write(100, 3)
	want = bytes.Clone(disk)
	views = r.open("increment", "full")
	write(100, 4)
	write(101, 4)
	check(views, want, true, 3)

	// Discards take no scratch space, but writes that find none break the view.
	r.scratch = 2 * 5 * block
	views = r.open("trimmed", "")
	r.onBothDisks("discard 0 %d", viewBytes)
	check(views, disk, false, 7)
	views = r.open("broken", "")
	write(2, 5)
	for lun, view := range views {
		if _, err := r.backUp(lun, view); err == nil {
			t.Errorf("the broken view of disk %d was read completely", lun)
		}
	}
	write(7, 5)
	r.close()
	check(r.open("last", ""), disk, false, 8)
	r.must(r.GrowDisk(t.Context(), "a", 2*viewBytes))
	r.must(r.UnplugVolume(t.Context(), "a", 1))
}
