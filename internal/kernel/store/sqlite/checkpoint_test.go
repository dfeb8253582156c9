package sqlite

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
)

func TestWALTruncation(t *testing.T) {
	path := filepath.Join(t.TempDir(), "store.db")
	db := mustOpen(t, path).(*database)
	log := wal{path: db.files.walPath, limit: 1 << 20}
	c, err := connect(path, readerCacheKiB, false)
	must(t, err)
	defer c.Close()
	size := func() int64 {
		info, err := os.Stat(log.path)
		if err != nil {
			t.Fatal(err)
		}
		return info.Size()
	}
	write := func(name string) {
		must(t, db.Update(t.Context(), func(tx store.Tx) error {
			return errors.Join(tx.Create(&store.Object{Kind: "thing", Name: name}), tx.PutBlob(name, make([]byte, 100<<10)))
		}))
	}
	truncateIfLarge := func() {
		log.checked = log.checked.Add(-walCheckInterval)
		if err := log.truncateIfLarge(c); err != nil {
			t.Fatal(err)
		}
	}
	if err := db.View(context.Background(), func(r store.Reader) error {
		for i := range 100 {
			write(fmt.Sprint(i))
		}
		before := size()
		truncateIfLarge()
		if before < 5<<20 || size() != before {
			t.Errorf("with an open view: %d bytes, then %d", before, size())
		}
		l, err := r.List(store.Query{Kind: "thing"})
		if err == nil && len(l.Objects) != 0 {
			t.Errorf("the view saw later writes")
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
	truncateIfLarge()
	if after := size(); after != 0 {
		t.Errorf("%d bytes after truncation", after)
	}
	write("after")
	if err := db.View(context.Background(), func(r store.Reader) error {
		l, err := r.List(store.Query{Kind: "thing"})
		if err == nil && len(l.Objects) != 101 {
			t.Errorf("%d objects, want 101", len(l.Objects))
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
}

func TestCommitsAreFlushed(t *testing.T) {
	db := mustOpen(t, filepath.Join(t.TempDir(), "store.db")).(*database)
	for pragma, want := range map[string]string{"synchronous": "2" /* FULL */, "journal_mode": "wal"} {
		var got string
		must(t, db.asWriter(func(c *conn) error {
			return c.Query(func(r row) error { got = r.Text(0); return nil }, "PRAGMA "+pragma)
		}))
		if got != want {
			t.Errorf("%s is %q, want %q", pragma, got, want)
		}
	}
}
