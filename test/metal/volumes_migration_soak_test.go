//go:build integration && soak

//soak:part volumes

package metal

import (
	"crypto/rand"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
)

func TestVolumesMigrate(t *testing.T) {
	t.Parallel()
	r := newVolumeRig(newPair(t))
	r.runLive(t, "live", func() {
		r.source.growVolume("data")
		r.waitAttached("data", "logs")
		r.guestVolume(http.MethodPut, "data")
		r.migrate(live)
		r.waitAttached("data", "logs")
	})
	r.runLive(t, "changes between live migrations", func() {
		r.source.createVolumes("scratch")
		r.source.setVolumes("data", "logs", "scratch")
		r.guestVolume(http.MethodPost, "scratch/stress")
		r.migrate(live)
		r.source.growVolume("logs")
		r.source.setVolumes("data", "logs")
		r.source.waitReleased("scratch")
		r.source.deleteVolume("scratch", "")
		r.waitAttached("data", "logs")
		r.migrate(live)
	})
	r.runLive(t, "aborted", func() {
		r.move(guarantees{keepsRunning: true}, func() *host {
			slow := from(r.source, live)
			slow.ThroughputMiBps = 2
			r.reach("sending", r.put(slow)).send(syscall.SIGCONT)
			r.destination.abort(r.id)
			return r.source
		})
		r.source.growVolume("data")
		r.waitAttached("data", "logs")
	})
	r.runLoaded(t, "cold", func() {
		r.migrate(cold)
		r.waitAttached("data", "logs")
	})
	// This discards what the guest wrote on the destination, so no workload runs.
	r.run(t, "aborted when ready", func() {
		r.interrupt(live, "remove", killDestination)
		r.checkRecords()
	})
}

// The failure of a volume's mirror must not crash or deadlock the source's QEMU.
func TestBusyVolumesMigrate(t *testing.T) {
	t.Parallel()
	r := newVolumeRig(newPair(t))
	r.source.createVolumes("scratch")
	r.source.setVolumes("data", "logs", "scratch")
	r.guestVolume(http.MethodPost, "scratch/stress")
	breakMirror := func() *host {
		slow := from(r.source, live)
		slow.ThroughputMiBps = 16
		r.reach("sending", r.put(slow)).send(syscall.SIGCONT)
		r.destination.awaitMemoryCopy(r.id)
		r.destination.signalQEMU(syscall.SIGKILL)
		r.destination.waitMigration(r.id, metalv1.MigrationFailed)
		return r.source
	}
	for _, mibps := range []int64{2, 0} {
		r.runLive(t, fmt.Sprint("disk limit ", mibps), func() {
			r.limitDisks(mibps)
			for range 3 {
				r.move(guarantees{keepsRunning: true}, breakMirror)
				r.migrate(live)
				r.waitAttached("data", "logs", "scratch")
			}
		})
	}
}

func TestVolumesMigrateDespiteKills(t *testing.T) {
	t.Parallel()
	r := newVolumeRig(newPair(t))
	for _, name := range []string{"live/install", "live/sending", "live/sent", "live/destroy", "cold/final-copy", "cold/install"} {
		for _, f := range []fault{killSource, killDestination} {
			r.runLoaded(t, name+"/"+f.name, func() {
				mode, step, _ := strings.Cut(name, "/")
				r.interrupt(metalv1.MigrationMode(mode), step, f)
				r.waitAttached("data", "logs")
			})
		}
	}
}

func TestVolumesMigrateToFullDisk(t *testing.T) {
	t.Parallel()
	p, fill := newPairWithSmallDestination(t)
	r := newVolumeRig(p)
	for _, name := range []string{"live/sending", "cold/final-copy"} {
		r.runLoaded(t, name, func() {
			mode, step, _ := strings.Cut(name, "/")
			if failure := r.mustFail(metalv1.MigrationMode(mode), step, fill); failure.Code != metalv1.CodeInsufficientCapacity {
				r.t.Errorf("want %s: %s", metalv1.CodeInsufficientCapacity, toJSON(failure))
			}
			r.waitAttached("data", "logs")
		})
	}
	r.runLive(t, "the disk fills up after the migration", func() {
		r.migrate(live)
		r.source.createVolumes("scratch")
		r.source.setVolumes("data", "logs", "scratch")
		r.waitAttached("data", "logs", "scratch")
		empty := fill()
		guest := r.guestAPI(r.address)
		guest.HTTP.Timeout = time.Second
		_, _ = guest.Try(http.MethodPut, "/volumes/scratch", nil) // the guest is paused before it can respond
		r.source.waitMessage("full")
		empty()
		r.guestVolume(http.MethodPut, "scratch")
	})
}

// The volume is full of random data, and each fault strikes when a part of it has been copied.
func TestDetachedVolumeMoves(t *testing.T) {
	t.Parallel()
	p, fill := newPairWithSmallDestination(t)
	c := &chaos{pair: p, source: p.a, destination: p.b}
	content, original := make([]byte, volumeMiB<<20), filepath.Join(t.TempDir(), "original")
	rand.Read(content)
	pathtest.Must(t, os.WriteFile(original, content, 0o600))
	p.a.createVolumes("data")
	proctest.Run(t, exec.Command("qemu-img", "convert", "-n", "-O", "qcow2", original, p.a.volumeFile("data")))

	begin := func() (resume func()) {
		c.moves++
		c.id = fmt.Sprint("m-", c.moves)
		resume = c.source.filter("output", "tcp sport 9002 quota over 8 mbytes drop")
		c.source.mustVolume(c.source.atlas().ExportVolume(t.Context(), "data", metalv1.VolumeExport{Move: c.id, Destination: "dev-" + c.destination.prefix}))
		spec := metalv1.VolumeSpec{SizeMiB: volumeMiB, Source: &metalv1.VolumeSource{Move: c.id, URL: from(c.source, "").Source}}
		c.destination.mustVolume(c.destination.atlas().CreateVolume(t.Context(), "data", spec))
		c.destination.untilVolume("data", "is partly copied", func(v *metalv1.Volume) bool { return v.Progress != nil && v.Progress.Bytes > 0 })
		return resume
	}
	keep := func(owner, other *host) {
		for _, h := range []*host{owner, other} {
			spec := h.spec("")
			spec.Volumes = attachments("data")
			h.call(http.StatusConflict, http.MethodPut, vmPath("early"), spec)
		}
		other.deleteVolume("data", c.id)
		owner.kill()
		owner.start()
		owner.mustVolume(owner.atlas().ActivateVolume(t.Context(), "data", c.id))
		proctest.Run(c.t, exec.Command("qemu-img", "compare", original, owner.volumeFile("data")))
		other.noLeaks()
		c.source, c.destination = owner, other
	}
	commit := func() {
		c.destination.untilVolume("data", "is received", func(v *metalv1.Volume) bool { return v.State == metalv1.VolumeReceived })
		keep(c.destination, c.source)
	}
	c.run(t, "full destination", func() {
		resume := begin()
		empty := fill()
		resume()
		c.t.Log(toJSON(c.destination.untilVolume("data", "reports an error", func(v *metalv1.Volume) bool { return v.Error != nil })))
		empty()
		commit()
	})
	kill := func(h *host) {
		resume := begin()
		h.kill()
		resume()
		h.start()
		commit()
	}
	c.run(t, "kill-source", func() { kill(c.source) })
	c.run(t, "kill-destination", func() { kill(c.destination) })
	c.run(t, "canceled", func() {
		resume := begin()
		defer resume()
		keep(c.source, c.destination)
	})
}
