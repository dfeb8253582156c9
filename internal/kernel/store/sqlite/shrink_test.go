package sqlite

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// bloat stores 12 MiB, and deletes all but the last object, whose pages are at the end of the file.
func bloat(t *testing.T, s store.Store) (kept *store.Object) {
	t.Helper()
	const count = 24
	spec := fmt.Appendf(nil, `"%s"`, bytes.Repeat([]byte("x"), 256<<10))
	for i := range count {
		kept = &store.Object{Kind: "thing", Name: fmt.Sprint(i), Spec: spec}
		must(t, s.Update(t.Context(), func(tx store.Tx) error { return tx.Create(kept) }))
	}
	must(t, s.Update(t.Context(), func(tx store.Tx) (err error) {
		for i := range count - 1 {
			_, errDelete := tx.Delete("thing", fmt.Sprint(i), 0)
			err = errors.Join(err, errDelete)
		}
		return err
	}))
	must(t, s.Compact(t.Context(), -time.Hour, 0))
	return kept
}

func sizeOnDisk(t *testing.T, path string) (size int64) {
	t.Helper()
	for _, suffix := range []string{"", walSuffix} {
		info, err := os.Stat(path + suffix)
		must(t, err)
		size += info.Size()
	}
	return size
}

func wantShrunk(t *testing.T, s store.Store, path string, kept *store.Object) {
	t.Helper()
	<-time.After(3 * shrinkDelay)
	if size := sizeOnDisk(t, path); size > spareBytes+1<<20 {
		t.Errorf("the database and its log have %d KiB", size>>10)
	}
	must(t, Verify(t.Context(), path, isJSON), s.Update(t.Context(), func(tx store.Tx) error {
		got, err := tx.Get("thing", kept.Name)
		if err == nil && !bytes.Equal(got.Spec, kept.Spec) {
			t.Error("the remaining object has changed")
		}
		if tx.Revision() != kept.Revision+1 {
			t.Errorf("the revision is %d, want %d", tx.Revision(), kept.Revision+1)
		}
		return err
	}))
}

func TestFilesShrink(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "store.db")
		s := mustOpen(t, path)
		if u, err := readPageUsage(s.(*database).conns[1]); err != nil || !u.releasable {
			t.Fatalf("a new file cannot release pages: %+v, %v", u, err)
		}
		kept := bloat(t, s)
		if size := sizeOnDisk(t, path); size < 12<<20 {
			t.Fatalf("the test has written only %d KiB", size>>10)
		}
		wantShrunk(t, s, path, kept)
	})
}

func TestRestoredFilesShrink(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		path, copied, imported := filepath.Join(dir, "store.db"), filepath.Join(dir, "copied.db"), filepath.Join(dir, "imported.db")
		mustOpen(t, path)
		must(t, Snapshot(t.Context(), path, copied))
		must(t, Export(t.Context(), path, func(from sqlstore.Source) error { return Import(imported, from) }))
		for _, path := range []string{copied, imported} {
			s := mustOpen(t, path)
			wantShrunk(t, s, path, bloat(t, s))
		}
	})
}

func TestFileWithoutAutoVacuumKeepsWorking(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := mustOpen(t, filepath.Join(t.TempDir(), "store.db"))
		must(t, s.(*database).asWriter(func(c *conn) error { return c.script("PRAGMA auto_vacuum = NONE; VACUUM") }))
		bloat(t, s)
		<-time.After(3 * shrinkDelay)
		must(t, s.Update(t.Context(), func(tx store.Tx) error { return tx.PutBlob("after", []byte{1}) }))
	})
}

func TestShrinkWaitsForALongView(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "store.db")
		s := mustOpen(t, path)
		kept := bloat(t, s)
		must(t, s.View(t.Context(), func(r store.Reader) error {
			<-time.After(3 * shrinkDelay)
			_, err := r.Get("thing", kept.Name)
			return err
		}))
		<-time.After(10 * time.Minute) // until the next compaction
		wantShrunk(t, s, path, kept)
	})
}
