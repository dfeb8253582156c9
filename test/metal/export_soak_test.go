//go:build integration && soak

//soak:part backups

package metal

import (
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"maps"
	"net/http"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

// blockSums has the digests of the blocks that are not zero, by disk and offset.
type blockSums map[string][sha256.Size]byte

func (h *host) export(spec metalv1.ExportSpec) *metalv1.Export {
	h.t.Helper()
	e, err := h.atlas().CreateExport(h.t.Context(), migratingVM, strings.ToLower(rand.Text()), spec)
	pathtest.Must(h.t, err)
	return e
}

// readExport applies the disks of an export to sums.
func (h *host) readExport(e *metalv1.Export, sums blockSums) blockSums {
	h.t.Helper()
	for _, disk := range e.Disks {
		body, err := h.atlas().OpenExportedDisk(h.t.Context(), migratingVM, e.ID, disk.Name)
		pathtest.Must(h.t, err)
		for x, err := range extent.Decode(body, disk.SizeMiB<<20) {
			pathtest.Must(h.t, err)
			for at := int64(0); at < x.Length; at += extent.BlockSize {
				key := fmt.Sprint(disk.Name, "@", x.Offset+at)
				delete(sums, key)
				if x.Data != nil {
					sums[key] = sha256.Sum256(x.Data[at:][:extent.BlockSize])
				}
			}
		}
		body.Close()
	}
	return sums
}

// interruptExport makes a change while a reader of an export is stalled.
func (h *host) interruptExport(reason string, change func()) {
	h.t.Helper()
	e := h.export(metalv1.ExportSpec{})
	body, err := h.atlas().OpenExportedDisk(h.t.Context(), migratingVM, e.ID, metalv1.BootDiskName)
	pathtest.Must(h.t, err)
	defer body.Close()
	change()
	if _, err := h.atlas().OpenExportedDisk(h.t.Context(), migratingVM, e.ID, "data"); err == nil || !strings.Contains(err.Error(), reason) {
		h.t.Fatalf("got %v, want an export that has ended with %q", err, reason)
	}
}

func TestExports(t *testing.T) {
	t.Parallel()
	r := newVolumeRig(newPair(t))
	h := r.source
	boot := r.bootID(r.address)
	r.capture("below")
	var full *metalv1.Export
	sums := blockSums{}
	r.underLoad(func() {
		full = h.export(metalv1.ExportSpec{})
		h.readExport(full, sums)
		h.call(http.StatusConflict, http.MethodPut, vmPath(migratingVM)+"/restore-points/refused", nil)
		for range 5 {
			h.interruptExport("restarts", func() {
				h.kill()
				h.start()
			})
			e := h.export(metalv1.ExportSpec{Since: full.ID})
			if !e.Disks[0].Incremental || !e.Disks[1].Incremental {
				t.Fatalf("not incremental: %s", toJSON(e.Disks))
			}
		}
	})

	r.power(metalv1.PowerPaused)
	h.readExport(h.export(metalv1.ExportSpec{Since: full.ID}), sums)
	h.kill()
	h.start()
	h.call(http.StatusOK, http.MethodPut, vmPath(migratingVM)+"/restore-points/same", nil)
	r.power(metalv1.PowerRunning)
	if !maps.Equal(sums, h.readExport(h.export(metalv1.ExportSpec{RestorePoint: "same"}), blockSums{})) {
		t.Fatal("the full export and its increment differ from the disks")
	}

	r.underLoad(func() {
		h.interruptExport("volumes", func() {
			h.growVolume("data")
			r.waitAttached(r.used...)
		})
		h.interruptExport("snapshot", func() {
			id := h.call(http.StatusCreated, http.MethodPost, vmPath(migratingVM)+"/snapshots", nil).Text("id")
			h.call(http.StatusNoContent, http.MethodDelete, "/v1/snapshots/"+id, nil)
		})
		h.interruptExport("migrating", func() { r.moveQuietly("away", live) })
	})
	if r.bootID(r.address) != boot {
		t.Fatal("the guest has rebooted")
	}
	h = r.source
	h.interruptExport("stopping", func() { r.power(metalv1.PowerStopped) })
	h.interruptExport("starting", func() { r.power(metalv1.PowerRunning) })
	r.checkRecords()
	h.export(metalv1.ExportSpec{}) // must not hold up the deletion
}
