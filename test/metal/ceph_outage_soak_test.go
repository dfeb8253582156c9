//go:build integration && soak

//soak:part ceph

package metal

import (
	"net/http"
	"syscall"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/testkit/wait"
)

// The requests arrive before the host reports the outage. QEMU would stop the guest until it ends.
func TestSharedDiskAtTheStartOfAnOutage(t *testing.T) {
	r := newCephRig(t, cephPool, cluster.Options{})
	h := r.source
	duringOutage := func(name string, request func()) {
		r.runLive(t, name, func() {
			r.cluster.Freeze()
			request()
			if _, err := r.guestPage(r.address, "/volumes"); err != nil {
				r.t.Errorf("the guest is frozen: %v", err)
			}
			r.cluster.Resume()
			r.power(metalv1.PowerRunning)
		})
	}
	wantUnavailable := func(_ any, err error) {
		if metalclient.ErrorCode(err) != metalv1.CodeUnavailable {
			r.t.Errorf("got %v, want %s", err, metalv1.CodeUnavailable)
		}
	}
	duringOutage("pause", func() {
		h.setPower(migratingVM, metalv1.PowerPaused)
		h.awaitError("does not respond")
	})
	duringOutage("restore point", func() { wantUnavailable(h.atlas().CreateRestorePoint(r.t.Context(), migratingVM, "outage")) })
	duringOutage("export", func() {
		wantUnavailable(h.atlas().CreateExport(r.t.Context(), migratingVM, "outage", metalv1.ExportSpec{}))
	})
	r.runLive(t, "all succeed afterward", func() {
		r.power(metalv1.PowerPaused)
		r.power(metalv1.PowerRunning)
		// The host refuses requests for a while after one has timed out.
		wait.NoError(r.t, "a restore point is taken", func() error {
			_, err := h.atlas().CreateRestorePoint(r.t.Context(), migratingVM, "afterward")
			return err
		})
		r.readExport("full", metalv1.ExportSpec{})
	})
}

func TestSharedDiskOnAFullHost(t *testing.T) {
	c := newRegion(t).startCeph(cluster.Options{})
	p, fill := c.region.newPairWithSmallDestination()
	p.a, p.b = p.b, p.a
	r := bootOnCeph(c, p, cephPool)
	r.used = []string{"data"} // a write to the local volume would pause the guest
	r.guestVolume(http.MethodDelete, "logs")
	r.attachAll()
	r.runLive(t, "the storage daemons are killed", func() {
		defer fill()()
		for range 2 {
			r.replacesDaemon(func() { r.source.signalStorageDaemons(syscall.SIGKILL) })
			r.guestVolume(http.MethodPut, "data")
		}
	})
}
