//go:build integration && soak

//soak:part volumes

package metal

import (
	"fmt"
	"net/http"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// waitMessage waits until the VM reports an error that contains text.
func (h *host) waitMessage(text string) {
	h.t.Helper()
	v := h.until(migratingVM, "reports "+text, func(v *metalv1.VM) bool {
		return v.Observed.Error != nil && strings.Contains(v.Observed.Error.Message, text)
	})
	h.t.Log(v.Observed.Error.Message)
}

// timeWrites returns how long the guest takes to write an amount to its disks.
func (h *host) timeWrites(mib int64) time.Duration {
	h.t.Helper()
	awaitTotal := func(bytes int64) int64 {
		return wait.Until(h.t, "the guest writes", func() (*metalv1.Usage, bool) {
			usage, err := h.atlas().GetUsage(h.t.Context(), migratingVM)
			return usage, err == nil && usage.Disk != nil && usage.Disk.WriteBytes >= bytes
		}).Disk.WriteBytes
	}
	start := time.Now()
	awaitTotal(awaitTotal(0) + mib<<20)
	return time.Since(start)
}

func TestVolumeHotPlug(t *testing.T) {
	t.Parallel()
	r := newVolumeRig(newPair(t))
	h := r.source
	h.createVolumes("scratch")
	cycle := func(afterRequest func()) {
		h.setVolumes("data", "logs", "scratch")
		afterRequest()
		r.waitAttached("data", "logs", "scratch")
		r.guestVolume(http.MethodPost, "scratch/stress")
		h.growVolume("scratch")
		afterRequest()
		r.waitAttached("data", "logs", "scratch")
		h.setVolumes("data", "logs")
		afterRequest()
		h.waitReleased("scratch")
		r.waitAttached("data", "logs")
	}
	r.runLive(t, "writes in flight", func() {
		for range 15 {
			cycle(func() {})
		}
	})
	r.runLive(t, "throttled writes in flight", func() {
		const mibps = 2
		r.limitDisks(mibps)
		for range 5 {
			cycle(func() {})
		}
		h.setVolumes("data", "logs", "scratch")
		r.waitAttached("data", "logs", "scratch")
		r.guestVolume(http.MethodPost, "scratch/stress")
		if took := h.timeWrites(4 * mibps); took < 3*time.Second {
			r.t.Errorf("the guest wrote %d MiB in %s, despite a limit of %d MiB/s", 4*mibps, took, mibps)
		}
		h.setVolumes("data", "logs")
		r.limitDisks(0)
	})
	r.runLive(t, "metald is killed", func() {
		for _, delay := range []time.Duration{0, 10 * time.Millisecond, 40 * time.Millisecond} {
			cycle(func() {
				<-time.After(delay)
				h.kill()
				h.start()
			})
		}
	})
	r.runLive(t, "the most volumes at once", func() {
		ids := []string{"data", "logs", "scratch"}
		for len(ids) < metalv1.MaxVolumes {
			ids = append(ids, fmt.Sprint("v", len(ids)))
		}
		h.createVolumes(ids[3:]...)
		h.setVolumes(ids...)
		r.waitAttached(ids...)
		r.migrate(live)
		r.waitAttached(ids...)
		r.source.setVolumes("data", "logs")
		r.waitAttached("data", "logs")
	})
}

func TestVolumesInEachPowerState(t *testing.T) {
	t.Parallel()
	r := newVolumeRig(newPair(t))
	h := r.source
	h.createVolumes("scratch")
	r.runLive(t, "a mounted volume stays", func() {
		h.setVolumes("data")
		h.waitMessage("/run/volumes/logs")
		second := h.spec("")
		second.Volumes = attachments("logs")
		h.call(http.StatusConflict, http.MethodPut, vmPath("second"), second)
		h.call(http.StatusConflict, http.MethodDelete, "/v1/volumes/logs", nil)
		h.setVolumes("data", "logs")
		r.waitAttached("data", "logs")
	})
	r.runLive(t, "paused", func() {
		r.power(metalv1.PowerPaused)
		h.setVolumes("data", "logs", "scratch")
		h.growVolume("data")
		h.waitConverged(migratingVM)
		r.power(metalv1.PowerRunning)
		r.waitAttached("data", "logs", "scratch")

		// The agent of a paused guest cannot say that "logs" is mounted.
		r.power(metalv1.PowerPaused)
		h.setVolumes("data")
		h.waitMessage("paused")
		h.setVolumes("data", "logs")
		r.power(metalv1.PowerRunning)
		r.waitAttached("data", "logs")
	})
	r.runLoaded(t, "stopped", func() {
		h.setVolumes("data")
		r.power(metalv1.PowerStopped)
		h.waitReleased("logs")
		h.growVolume("data")
		h.growVolume("logs")
		h.setVolumes("data", "logs")
		r.power(metalv1.PowerRunning)
		r.waitAttached("data", "logs")
	})
	r.runLoaded(t, "restarted", r.checkDisk)
	r.runLoaded(t, "QEMU is killed", func() { h.signalQEMU(syscall.SIGKILL) })
	r.runLoaded(t, "a missing file is not replaced", func() {
		r.power(metalv1.PowerStopped)
		hidden := h.temp + "/hidden"
		pathtest.Must(r.t, os.Rename(h.volumeFile("logs"), hidden))
		h.kill()
		h.start()
		h.setPower(migratingVM, metalv1.PowerRunning)
		h.waitMessage("logs")
		h.untilVolume("logs", "reports an error", func(v *metalv1.Volume) bool { return v.Error != nil })
		// Unlike a rename, this fails if the file exists.
		pathtest.Must(r.t, os.Link(hidden, h.volumeFile("logs")), os.Remove(hidden))
		r.waitAttached("data", "logs")
	})
}

// volumeUserData follows docs/how-to/use-volumes.md.
const volumeUserData = `#cloud-config
user: {name: ada}
fs_setup:
  - {device: ` + metalv1.VolumeDevicePrefix + `data, filesystem: ext4, partition: any, overwrite: false}
mounts:
  - [` + metalv1.VolumeDevicePrefix + `data, /srv/data, ext4, "defaults,nofail", "0", "2"]
`

func TestVolumesInStockGuest(t *testing.T) {
	r := newRegion(t)
	r.images = newImageServer(t, r.outside, proctest.Tool(t, "debian-guest"))
	h := r.newHost()
	v := &cloudInitVM{host: h, id: migratingVM, public: public(1), key: newLoginKey(t)}
	// These names have the same serial number.
	long, twin := strings.Repeat("a", 63), strings.Repeat("a", 62)+"b"
	h.createVolumes("data", long, twin)
	spec := h.spec(v.public)
	spec.MemoryMiB, spec.DiskMiB = 768, 2048
	spec.SSHKeys, spec.UserData = []string{v.key.line}, volumeUserData
	spec.Volumes = attachments("data")
	h.create(v.id, spec)
	v.waitBooted()
	v.run("mountpoint /srv/data; echo kept >/srv/data/file")
	waitSize := func(name string, sizeMiB int) {
		t.Helper()
		v.run(fmt.Sprintf("test $(blockdev --getsize64 %s) = %d", metalv1.VolumeDevicePrefix+name, sizeMiB<<20))
	}

	h.setVolumes("data", long, twin)
	waitSize(long, volumeMiB)
	h.growVolume(long)
	waitSize(long, 2*volumeMiB)
	waitSize(twin, volumeMiB)

	h.setVolumes(long, twin)
	h.waitMessage("/srv/data")
	v.run("umount /srv/data")
	h.waitReleased("data")
	v.run("test ! -L " + metalv1.VolumeDevicePrefix + "data")

	// A replacement VM runs this module on a volume that has data.
	h.setVolumes("data")
	waitSize("data", volumeMiB)
	v.run("umount /srv/data || true; cloud-init single --name disk_setup --frequency always")
	if got := v.run("mountpoint -q /srv/data || mount /srv/data; cat /srv/data/file || true"); !strings.HasSuffix(got, "kept") {
		t.Errorf("the file on the volume: %q", got)
	}
}
