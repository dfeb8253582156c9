//go:build integration && soak

package metal

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"path/filepath"
	"slices"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

const volumeMiB = 16

// attachments gives each volume its ID as its name.
func attachments(ids ...string) (list []metalv1.VolumeAttachment) {
	for _, id := range ids {
		list = append(list, metalv1.VolumeAttachment{ID: id, Name: id})
	}
	return list
}

func (h *host) volumeFile(id string) string {
	return filepath.Join(h.base, storage.VolumesDir, id+".qcow2")
}

func (h *host) mustVolume(v *metalv1.Volume, err error) *metalv1.Volume {
	h.t.Helper()
	pathtest.Must(h.t, err)
	return v
}

func (h *host) createVolumes(ids ...string) {
	h.t.Helper()
	for _, id := range ids {
		h.mustVolume(h.atlas().CreateVolume(h.t.Context(), id, metalv1.VolumeSpec{SizeMiB: volumeMiB}))
	}
}

func (h *host) growVolume(id string) {
	h.t.Helper()
	v := h.mustVolume(h.atlas().GetVolume(h.t.Context(), id))
	h.mustVolume(h.atlas().UpdateVolume(h.t.Context(), id, metalv1.VolumeUpdate{SizeMiB: v.SizeMiB + volumeMiB}))
}

func (h *host) setVolumes(ids ...string) {
	h.t.Helper()
	h.must(h.atlas().SetVolumes(h.t.Context(), migratingVM, attachments(ids...)))
}

func (h *host) untilVolume(id, what string, cond func(*metalv1.Volume) bool) (last *metalv1.Volume) {
	h.t.Helper()
	wait.Until(h.t, "volume "+id+" "+what, func() (string, bool) {
		var err error
		last, err = h.atlas().GetVolume(h.t.Context(), id)
		return fmt.Sprint(toJSON(last), err), err == nil && cond(last)
	})
	return last
}

// waitReleased waits until another VM could attach the volume. No QEMU may have it open by then.
func (h *host) waitReleased(id string) {
	h.t.Helper()
	h.untilVolume(id, "is released", func(v *metalv1.Volume) bool { return v.VirtualMachineID == "" })
	if pids := h.processes()[h.volumeFile(id)]; len(pids) > 0 {
		h.t.Fatalf("volume %s is released, but the processes %v have it open", id, pids)
	}
}

func (h *host) deleteVolume(id, move string) {
	h.t.Helper()
	pathtest.Must(h.t, h.atlas().DeleteVolume(h.t.Context(), id, move))
	wait.Until(h.t, "volume "+id+" is deleted", func() (string, bool) {
		v, err := h.atlas().GetVolume(h.t.Context(), id)
		return fmt.Sprint(toJSON(v), err), metalclient.ErrorCode(err) == metalv1.CodeNotFound
	})
}

// volumeRig is a guest that keeps the workload's records on its boot disk and on volumes.
type volumeRig struct {
	*chaos
	// used names the volumes that get records.
	used []string
	// stored holds the records of earlier workloads.
	stored []int64
}

// newVolumeRig boots a guest with the volume "data", and hot-plugs "logs".
func newVolumeRig(p *pair) *volumeRig {
	p.t.Helper()
	r := &volumeRig{chaos: &chaos{pair: p, source: p.a, destination: p.b}, used: []string{"data", "logs"}}
	p.a.createVolumes(r.used...)
	spec := p.a.spec(p.address)
	spec.Volumes = attachments("data")
	p.boot(spec)
	r.slowJournal()
	r.waitAttached("data")
	p.a.setVolumes(r.used...)
	r.waitAttached(r.used...)
	for _, id := range r.used {
		r.guestVolume(http.MethodPut, id)
	}
	return r
}

// guestVolume repeats a request for a volume in the guest until it succeeds.
func (r *volumeRig) guestVolume(method, path string) {
	r.t.Helper()
	wait.NoError(r.t, "the guest accepts "+method+" "+path, func() error {
		response, err := r.guestAPI(r.address).Try(method, "/volumes/"+path, nil)
		if err == nil && response.Status != http.StatusOK {
			return fmt.Errorf("status %d: %s", response.Status, response.Body)
		}
		return err
	})
}

// waitAttached waits until the guest has exactly these volumes, with the sizes that its host reports.
func (r *volumeRig) waitAttached(ids ...string) {
	r.t.Helper()
	r.source.waitConverged(migratingVM)
	want := map[string]int64{}
	for _, id := range ids {
		want[id] = r.source.untilVolume(id, "is attached", func(v *metalv1.Volume) bool {
			return v.State == metalv1.VolumeReady && v.VirtualMachineID == migratingVM && v.AttachedMiB == v.SizeMiB
		}).SizeMiB
	}
	wait.Until(r.t, fmt.Sprint("the guest has the volumes ", want), func() (string, bool) {
		var got map[string]int64
		page, err := r.guestPage(r.address, "/volumes")
		return fmt.Sprint(page, err), json.Unmarshal([]byte(page), &got) == nil && maps.Equal(got, want)
	})
}

// underLoad runs f while the workload writes. No record of this workload or an earlier one may be lost.
func (r *volumeRig) underLoad(f func()) {
	r.t.Helper()
	target := workload.OnDisks(workload.HTTP{URL: "http://" + r.address, Client: r.outside.client()}, r.used...)
	checkEarlier := func() {
		var stored []int64
		wait.NoError(r.t, "the guest lists its records", func() (err error) {
			stored, err = target.Stored(r.t.Context())
			return err
		})
		for _, number := range r.stored {
			if !slices.Contains(stored, number) {
				r.t.Fatalf("record %d of an earlier workload was lost", number)
			}
		}
		r.stored = stored[:max(0, len(stored)-1)] // the last one may not be synced
	}
	checkEarlier() // a new workload would write the last records again
	// Only the server calls a VM Ready.
	w := workload.Start(r.t, target, func(context.Context) (bool, error) { return false, nil })
	f()
	w.Finish(workload.Limits{})
	checkEarlier()
}

// checkRecords requires the earlier records to be intact, and the disks to accept more.
func (r *volumeRig) checkRecords() {
	r.t.Helper()
	r.underLoad(func() {})
}

// runLoaded runs a subtest under load.
func (r *volumeRig) runLoaded(t *testing.T, name string, f func()) {
	t.Helper()
	r.run(t, name, func() { r.underLoad(f) })
}

// runLive is like runLoaded, but forbids a reboot.
func (r *volumeRig) runLive(t *testing.T, name string, f func()) {
	t.Helper()
	r.run(t, name, func() {
		boot := r.bootID(r.address)
		r.underLoad(f)
		if r.bootID(r.address) != boot {
			r.t.Error("the guest rebooted")
		}
	})
}

func (r *volumeRig) power(state metalv1.PowerState) {
	r.t.Helper()
	r.source.setPower(migratingVM, state)
	r.source.waitConverged(migratingVM)
}

func (r *volumeRig) migrate(mode metalv1.MigrationMode) {
	r.t.Helper()
	r.move(guarantees{keepsRunning: mode == live}, func() *host {
		r.destination.migrate(r.id, from(r.source, mode), metalv1.MigrationReady)
		r.destination.finish(r.id)
		return r.destination
	})
}

func (r *volumeRig) limitDisks(mibps int64) {
	r.t.Helper()
	h := r.source
	h.must(h.atlas().SetDiskWithLimits(r.t.Context(), migratingVM, h.spec("").DiskMiB, metalv1.DiskLimits{ThroughputMiBps: mibps}))
	h.waitConverged(migratingVM)
}
