package sqlite

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestOpenCorruptFile(t *testing.T) {
	for name, content := range map[string][]byte{
		"another format": bytes.Repeat([]byte("no database "), 1000),
		"a broken page":  append([]byte("SQLite format 3\x00"), bytes.Repeat([]byte{0x5a}, 8176)...),
	} {
		path := filepath.Join(t.TempDir(), "store.db")
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
		s, err := Open(t.Context(), path, Options{})
		if err == nil {
			_ = s.Close()
		}
		if err == nil || !strings.Contains(err.Error(), "restore the data directory from a backup") || !strings.Contains(err.Error(), path) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

var things = []store.Kind{{Name: "thing"}}

func isJSON(_ string, data []byte) bool { return json.Valid(data) }

func mustOpen(t *testing.T, path string) store.Store {
	t.Helper()
	s, err := Open(t.Context(), path, Options{Kinds: things, Intact: isJSON, Readers: 1})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	return s
}

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// populate writes to every table, with values that need overflow pages.
func populate(t *testing.T, s store.Store, name string) {
	t.Helper()
	value := []byte(`"` + strings.Repeat("x", 9000) + `"`)
	must(t, s.Update(t.Context(), func(tx store.Tx) error {
		_, err := tx.Append("table", name, value)
		return errors.Join(err, tx.PutBlob(name, value), tx.Claim("index", name, name),
			tx.Create(&store.Object{Kind: "thing", Name: name, Labels: map[string]string{"a": "b"}, Status: value}))
	}))
}

// closedStore returns the contents of a populated database file.
func closedStore(t *testing.T) []byte {
	t.Helper()
	path := filepath.Join(t.TempDir(), "store.db")
	s := mustOpen(t, path)
	populate(t, s, "a")
	populate(t, s, "b")
	must(t, s.Close())
	content, err := os.ReadFile(path)
	must(t, err)
	return content
}

// overwrite changes a file in place, and sets a modification time that differs from the last.
func overwrite(t *testing.T, path string, offset int, data []byte) {
	t.Helper()
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	must(t, err)
	_, err = f.WriteAt(data, int64(offset))
	must(t, err, f.Close(), os.Chtimes(path, time.Time{}, time.Unix(1, 0)))
}

func wantCorrupt(t *testing.T, what string, err error) {
	t.Helper()
	if !errors.Is(err, store.ErrCorrupt) || !strings.Contains(err.Error(), "restore the data directory") {
		t.Errorf("%s: got %v, want ErrCorrupt with the remedy", what, err)
	}
}

const pageSize = 4096

func TestEveryDamagedPageIsFound(t *testing.T) {
	good := closedStore(t)
	garbage := make([]byte, pageSize)
	_, _ = rand.NewChaCha8([32]byte{}).Read(garbage)
	bubble.Test(t, func(t *testing.T) {
		for offset := 0; offset < len(good); offset += pageSize {
			for name, page := range map[string][]byte{"zeroed": make([]byte, pageSize), "garbled": garbage} {
				what, path := fmt.Sprintf("page %d %s", offset/pageSize+1, name), filepath.Join(t.TempDir(), "store.db")
				must(t, os.WriteFile(path, good, 0o600))
				s := mustOpen(t, path)
				must(t, s.Check(t.Context()))
				overwrite(t, path, offset, page)
				<-time.After(time.Second)
				wantCorrupt(t, what+" while open", s.Check(t.Context()))
				_ = s.Close()

				_, err := Open(t.Context(), path, Options{Kinds: things, Intact: isJSON, Verify: true})
				wantCorrupt(t, what+" while closed", err)
			}
		}
	})
}

func TestGarbledSchemaIsFound(t *testing.T) {
	good := closedStore(t)
	for _, column := range []string{"owner TEXT", "changes  BLOB", "indexes TEXT"} {
		path := filepath.Join(t.TempDir(), "store.db")
		must(t, os.WriteFile(path, bytes.ReplaceAll(good, []byte(column), []byte("x"+column[1:])), 0o600))
		_, err := Open(t.Context(), path, Options{Kinds: things, Verify: true})
		wantCorrupt(t, column, err)
	}
}

func TestCorruptionIsRemembered(t *testing.T) {
	get := func(r store.Reader) error {
		_, err := store.Type[struct{}, string]{Kind: things[0]}.Get(r, "a")
		return err
	}
	for name, c := range map[string]struct {
		data string
		use  func(store.Store)
	}{
		"view that ignores the error": {"x'ff'", func(s store.Store) {
			_ = s.View(t.Context(), func(r store.Reader) error { _ = get(r); return nil })
		}},
		"update":         {"x'ff'", func(s store.Store) { _ = s.Update(t.Context(), func(tx store.Tx) error { return get(tx) }) }},
		"malformed JSON": {`CAST(substr(data, 1, length(data) - 1) || 'x' AS BLOB)`, func(s store.Store) { _ = s.View(t.Context(), get) }},
	} {
		s := mustOpen(t, filepath.Join(t.TempDir(), "store.db"))
		populate(t, s, "a")
		exec := func(sql string) {
			must(t, s.Update(t.Context(), func(store.Tx) error { return s.(*database).conns[0].Exec(sql) }))
		}
		exec("UPDATE objects SET data = " + c.data)
		c.use(s)
		exec("DELETE FROM objects") // Verification would now find nothing.
		wantCorrupt(t, name, s.Check(t.Context()))
	}
}

func TestDamagedLogIsFoundWhileOpen(t *testing.T) {
	for name, damage := range map[string]func(wal string, size int){
		"zeroed":    func(wal string, size int) { overwrite(t, wal, size/2, make([]byte, size/2)) },
		"truncated": func(wal string, _ int) { must(t, os.Truncate(wal, 0)) },
	} {
		path := filepath.Join(t.TempDir(), "store.db")
		s := mustOpen(t, path)
		populate(t, s, "a")
		info, err := os.Stat(path + "-wal")
		must(t, err)
		damage(path+"-wal", int(info.Size()))
		wait.Until(t, "the check fails", func() (string, bool) { return name, s.Check(t.Context()) != nil })
		wantCorrupt(t, name, s.Check(t.Context()))
	}
}

func TestOpenRefusesLostUpdates(t *testing.T) {
	// crashed has the files of a store that was killed: "a" is in the database, "b" only in its log.
	crashed := filepath.Join(t.TempDir(), "store.db")
	s := mustOpen(t, crashed)
	populate(t, s, "a")
	must(t, s.Close())
	populate(t, mustOpen(t, crashed), "b")
	copyCrashed := func() string {
		dir := t.TempDir()
		must(t, os.CopyFS(dir, os.DirFS(filepath.Dir(crashed))))
		return filepath.Join(dir, "store.db")
	}
	must(t, mustOpen(t, copyCrashed()).Check(t.Context()))

	for name, lose := range map[string]func(path string) error{
		"deleted":              os.Remove,
		"deleted with its log": func(p string) error { return errors.Join(os.Remove(p), os.Remove(p+"-wal")) },
		"only the log is left": func(p string) error { return errors.Join(os.Remove(p), os.Remove(markPath(p))) },
		"emptied":              func(p string) error { return os.Truncate(p, 0) },
		"truncated":            func(p string) error { return errors.Join(os.Truncate(p, 3*pageSize), os.Remove(p+"-wal")) },
		"log deleted":          func(p string) error { return os.Remove(p + "-wal") },
		"log garbled":          func(p string) error { overwrite(t, p+"-wal", 1000, []byte("garbage")); return nil },
		"replaced by a new store": func(p string) error {
			other := filepath.Join(t.TempDir(), "store.db")
			return errors.Join(mustOpen(t, other).Close(), os.Rename(other, p), os.Remove(p+"-wal"))
		},
	} {
		path := copyCrashed()
		must(t, lose(path))
		for range 2 { // A refusal must not destroy the evidence.
			_, err := Open(t.Context(), path, Options{Kinds: things})
			wantCorrupt(t, name, err)
		}
		must(t, Discard(t.Context(), path), mustOpen(t, path).Check(t.Context()))
	}

	path := copyCrashed()
	must(t, os.Remove(path+"-wal"), os.Remove(markPath(path)))
	must(t, mustOpen(t, path).Check(t.Context())) // The operator has accepted the loss.
}

func TestUpdatesFailIfFilesAreLost(t *testing.T) {
	for name, lose := range map[string]func(path string) error{
		"deleted":     os.Remove,
		"emptied":     func(p string) error { return os.Truncate(p, 0) },
		"replaced":    func(p string) error { return errors.Join(os.Remove(p), os.WriteFile(p, closedStore(t), 0o600)) },
		"log deleted": func(p string) error { return os.Remove(p + "-wal") },
	} {
		path := filepath.Join(t.TempDir(), "store.db")
		s := mustOpen(t, path)
		populate(t, s, "a")
		must(t, lose(path))
		wantCorrupt(t, name+": Check", s.Check(t.Context()))
		wantCorrupt(t, name+": Update", s.Update(t.Context(), func(tx store.Tx) error { return tx.PutBlob("b", []byte("1")) }))
		if name == "log deleted" {
			must(t, s.Close(), mustOpen(t, path).View(t.Context(), func(r store.Reader) error {
				_, err := r.Get("thing", "a")
				return err
			}))
		}
	}
}

func TestCheckWritesOnlyAfterFailure(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "store.db")
		s := mustOpen(t, path)
		db := s.(*database)
		before, err := os.ReadFile(path + "-wal")
		must(t, err)
		must(t, s.Check(t.Context()))
		verified := db.checker.verified
		for range 100 {
			<-time.After(time.Second)
			must(t, s.Check(t.Context()))
		}
		if after, err := os.ReadFile(path + "-wal"); err != nil || !bytes.Equal(before, after) || db.checker.verified != verified {
			t.Errorf("checking an idle store wrote to it or verified it again: %v", err)
		}

		exec := func(sql string) {
			must(t, db.asWriter(func(c *conn) error { return c.Exec(sql) }))
		}
		exec("CREATE TRIGGER fault BEFORE INSERT ON blobs BEGIN SELECT RAISE(ABORT, 'injected fault'); END")
		_ = s.Update(t.Context(), func(tx store.Tx) error { return tx.PutBlob("a", []byte("1")) })
		for range 2 {
			if err := s.Check(t.Context()); err == nil || !strings.Contains(err.Error(), "injected fault") {
				t.Errorf("while writes fail: %v", err)
			}
		}
		exec("DROP TRIGGER fault")
		<-time.After(probeInterval)
		must(t, s.Check(t.Context()))
	})
}

func TestDatabaseMovedWithoutItsLog(t *testing.T) {
	crashed := filepath.Join(t.TempDir(), "store.db")
	s := mustOpen(t, crashed)
	populate(t, s, "a")
	must(t, s.Close())
	populate(t, mustOpen(t, crashed), "b")
	move := func() (link, target string) {
		link, target = filepath.Join(t.TempDir(), "store.db"), filepath.Join(t.TempDir(), "moved.db")
		must(t, os.CopyFS(filepath.Dir(link), os.DirFS(filepath.Dir(crashed))), os.Rename(link, target), os.Symlink(target, link))
		return link, target
	}
	readB := func(r store.Reader) error {
		_, err := r.Get("thing", "b")
		return err
	}

	link, target := move()
	for range 2 {
		_, opened := Open(t.Context(), link, Options{Kinds: things})
		for _, err := range []error{opened, Inspect(t.Context(), link, things, readB)} {
			if !errors.Is(err, store.ErrCorrupt) || !strings.Contains(err.Error(), "also move "+link+"-wal") {
				t.Fatalf("without the log: %v", err)
			}
		}
	}
	must(t, os.Rename(link+"-wal", target+"-wal"), os.Rename(markPath(link), markPath(target)))
	must(t, mustOpen(t, link).View(t.Context(), readB))

	link, _ = move()
	must(t, Discard(t.Context(), link), mustOpen(t, link).Check(t.Context()))
}

func TestOpeningAnotherStoreKeepsTheMark(t *testing.T) {
	path, other := filepath.Join(t.TempDir(), "store.db"), filepath.Join(t.TempDir(), "store.db")
	ours, theirs := mustOpen(t, path), mustOpen(t, other)
	populate(t, ours, "a")
	populate(t, theirs, "a")
	populate(t, theirs, "b")
	must(t, ours.Close(), theirs.Close(), os.Rename(path, path+".ours"), os.Rename(other, path))
	must(t, mustOpen(t, path).Close(), os.Rename(path+".ours", path))
	must(t, mustOpen(t, path).Check(t.Context()))
}
