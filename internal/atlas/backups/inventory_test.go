package backups

import (
	"os"
	"testing"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/extent"
)

func TestDataThatSomethingElseDeletesIsNoticed(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.backUp("pruned")
		f.write(0, noise())
		f.backUp("older")
		f.write(extent.BlockSize, noise()+noise())
		f.backUp("newer")
		f.backUp("newest")
		pass(inventoryInterval)
		f.delete(atlas.Backups.Kind, "pruned")
		pass(inventoryInterval)
		f.matchesHost("newest")

		f.blobs.bytesRead.Store(0)
		pass(inventoryInterval)
		if n := f.blobs.bytesRead.Load(); n > 0 {
			t.Errorf("the inventory of an unchanged series read %d bytes", n)
		}

		os.Remove(f.blobs.files()[0])
		pass(inventoryInterval)
		f.is("older", "healthy Stored")
		f.is("newer", "Damaged", "is missing")
		f.is("newest", "failing Damaged", "is missing")
	})
}

func TestArrivalDuringAnotherServersCollectionIsWatched(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.archive()("")
		pass(discoveryInterval + sweepTimeout/2)
		f.matchesHost("one")
		os.Remove(f.blobs.files()[0])
		pass(recheckInterval)
		f.is("one", "failing Damaged")
	})
}
