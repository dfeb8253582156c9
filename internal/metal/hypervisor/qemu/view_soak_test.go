//go:build integration && soak

//soak:part guests

package qemu_test

import (
	"context"
	"encoding/binary"
	"math/rand/v2"
	"strconv"
	"sync"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

const viewBlocks = viewBytes / extent.BlockSize

// newBusyRig returns once the guest, which keeps writing, has written to every block.
func newBusyRig(t *testing.T) *viewRig {
	r := newViewRig(t)
	r.guest.Run("churn %d", viewBytes)
	r.awaitWrites(viewBlocks + 1)
	return r
}

func (r *viewRig) awaitWrites(n int) {
	r.t.Helper()
	start, _ := strconv.Atoi(r.guest.Run("count"))
	wait.Until(r.t, "the guest writes", func() (int, bool) {
		count, _ := strconv.Atoi(r.guest.Run("count"))
		return count, count >= start+n
	})
}

func (r *viewRig) limit(iops int64) {
	r.t.Helper()
	r.must(r.LimitDisk(r.t.Context(), "a", metalv1.DiskLimits{IOPS: iops}))
	r.must(r.PlugVolume(r.t.Context(), "a", r.machine.Volumes[0]))
}

// checkMoment updates the backups, and verifies that together they show one moment of the guest's writes.
func (r *viewRig) checkMoment(views map[int]vm.DiskView) {
	r.t.Helper()
	var newest [2]uint64
	for lun, backup := range r.backups {
		_, err := r.backUp(lun, views[lun])
		r.must(err)
		oldest := ^uint64(0)
		for i := range viewBlocks {
			n := binary.BigEndian.Uint64(backup[i*extent.BlockSize:])
			oldest, newest[lun] = min(oldest, n), max(newest[lun], n)
		}
		if newest[lun]-oldest != viewBlocks-1 {
			r.t.Fatalf("disk %d has writes %d to %d", lun, oldest, newest[lun])
		}
	}
	if newest[0]-newest[1] > 1 {
		r.t.Fatalf("the disks end with writes %v", newest)
	}
}

// keepReading reads until the view is disconnected.
func keepReading(views map[int]vm.DiskView) *sync.WaitGroup {
	var readers sync.WaitGroup
	for _, view := range views {
		readers.Go(func() {
			for {
				for _, err := range view.Extents {
					if err != nil {
						return
					}
				}
			}
		})
	}
	return &readers
}

func TestViewsSurviveCrashes(t *testing.T) {
	t.Parallel()
	r := newBusyRig(t)
	for i := range 40 {
		r.limit(int64(i % 2 * 200))
		start := time.Now()
		views := r.open(strconv.Itoa(i), strconv.Itoa(i-1))
		took := time.Since(start)
		if i > 0 && !views[1].Incremental {
			t.Fatal("the bitmap was lost")
		}
		r.checkMoment(views)
		r.close()

		// The daemon dies while it opens, reads or closes a view.
		ctx, cancel := context.WithTimeout(t.Context(), rand.N(3*took))
		views, _ = r.tryOpen(ctx, "lost-"+strconv.Itoa(i), "")
		readers := keepReading(views)
		<-ctx.Done()
		cancel()
		r.restartDaemon()
		readers.Wait()
		r.must(r.Pause(t.Context(), "a"))
		r.must(r.Resume(t.Context(), "a"))
		ctx, cancel = context.WithTimeout(t.Context(), rand.N(took))
		r.CloseView(ctx, "a")
		cancel()
		r.awaitWrites(2)
		r.close()
	}
}

func TestViewSurvivesPausesAndReboot(t *testing.T) {
	t.Parallel()
	r := newBusyRig(t)
	r.limit(200)
	readers := keepReading(r.open("a", ""))
	for range 500 {
		r.must(r.Pause(t.Context(), "a"))
		r.must(r.Resume(t.Context(), "a"))
	}
	r.awaitWrites(2)
	r.guest.Send("reboot")
	r.guest.AwaitBoots(2)
	r.guest.Run("volume")
	r.close()
	readers.Wait()
	r.checkMoment(r.open("b", ""))
}

func TestFullScratchFileSparesTheGuest(t *testing.T) {
	t.Parallel()
	r := newBusyRig(t)
	r.scratch = 4 << 20
	for i := range 20 {
		keepReading(r.open(strconv.Itoa(i), "")).Wait()
		r.awaitWrites(10)
		r.close()
	}
}
