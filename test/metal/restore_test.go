//go:build integration && soak

package metal

import (
	"path/filepath"
	"slices"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// records returns the workload's records on the boot disk and both volumes.
func (r *volumeRig) records() (stored []int64) {
	r.t.Helper()
	target := workload.OnDisks(workload.HTTP{URL: "http://" + r.address, Client: r.outside.client()}, r.used...)
	wait.NoError(r.t, "the guest lists its records", func() (err error) {
		stored, err = target.Stored(r.t.Context())
		return err
	})
	return stored
}

// capture writes more records, takes a restore point and returns the records in it.
func (r *volumeRig) capture(id string) []int64 {
	r.t.Helper()
	r.checkRecords()
	stored := r.records()
	_, err := r.source.atlas().CreateRestorePoint(r.t.Context(), migratingVM, id)
	pathtest.Must(r.t, err)
	return stored
}

func (r *volumeRig) rollBack(id string, want []int64) {
	r.t.Helper()
	_, err := r.source.atlas().CreateRestore(r.t.Context(), migratingVM, id, metalv1.RestoreSpec{RestorePoint: id})
	pathtest.Must(r.t, err)
	_, err = r.source.atlas().CommitRestore(r.t.Context(), migratingVM, id)
	pathtest.Must(r.t, err)
	r.source.waitConverged(migratingVM)
	if got := r.records(); !slices.Equal(got, want) {
		r.t.Fatalf("the guest has the records %v after the rollback to %s, want %v", got, id, want)
	}
	r.stored = want
}

// moveQuietly migrates without checking the guest's journal, which a rollback shortens.
func (r *volumeRig) moveQuietly(id string, mode metalv1.MigrationMode) {
	r.t.Helper()
	r.destination.migrate(id, from(r.source, mode), metalv1.MigrationReady)
	r.destination.finish(id)
	r.source, r.destination = r.destination, r.source
}

//soak:part backups
func TestRestorePointsMigrate(t *testing.T) {
	r := newVolumeRig(newPair(t))
	first := r.capture("first")
	r.source.growVolume("data")
	r.waitAttached(r.used...)
	second := r.capture("second")
	r.underLoad(func() { r.moveQuietly("chain", live) })
	r.rollBack("first", first)
	r.underLoad(func() { r.moveQuietly("tree", live) })
	r.moveQuietly("cold", cold)
	r.checkRecords()
	r.rollBack("second", second)
	r.underLoad(func() {
		for _, id := range []string{"first", "second"} {
			pathtest.Must(t, r.source.atlas().DeleteRestorePoint(t.Context(), migratingVM, id))
		}
		wait.Until(t, "each disk has one layer", func() ([]string, bool) {
			layers, _ := filepath.Glob(filepath.Join(r.source.base, "vms", "*", "*.qcow2"))
			return layers, len(layers) == 3
		})
		r.moveQuietly("merged", live)
	})
	r.power(metalv1.PowerStopped)
	r.power(metalv1.PowerRunning)
	r.checkRecords()
}
