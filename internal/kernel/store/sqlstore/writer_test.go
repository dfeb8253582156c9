package sqlstore

import (
	"context"
	"errors"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
)

// OpenSQLite is set by the external test package, which may import package sqlite.
var OpenSQLite func(path string, kinds []store.Kind) (store.Store, error)

func (db *Store) unwrap() *Store { return db }

// openStopped opens a store and stops its writer, so that the test controls batching.
func openStopped(t *testing.T) *Store {
	t.Helper()
	s, err := OpenSQLite(filepath.Join(t.TempDir(), "store.db"), []store.Kind{{Name: "tenant"}, {Name: "machine"}})
	if err != nil {
		t.Fatal(err)
	}
	db := s.(interface{ unwrap() *Store }).unwrap()
	db.Stop()
	db.writer.closing = make(chan struct{})
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
	return db
}

// write runs a statement on the writer's connection and returns its integer result, if any.
func write(db *Store, sql string) (n int64, err error) {
	err = db.backend.Write(func(c WriteConn, _ *Head) error {
		n, err = queryInt(c, sql)
		return err
	})
	return n, err
}

func newRequest(ctx context.Context, f func(store.Tx) error) *request {
	return &request{ctx: ctx, f: func(t *tx) error { return f(t) }, done: make(chan struct{})}
}

func creates(name string) func(store.Tx) error {
	return func(tx store.Tx) error { return tx.Create(&store.Object{Kind: "tenant", Name: name}) }
}

func TestBatchIsolatesFailures(t *testing.T) {
	refused := errors.New("refused")
	ended, cancel := context.WithCancel(context.Background())
	cancel()
	for _, fault := range []string{"ABORT", "ROLLBACK", "FAIL"} {
		t.Run(fault, func(t *testing.T) {
			db := openStopped(t)
			// Fail in the middle of a statement. ROLLBACK also aborts the transaction, as a full
			// disk does.
			if _, err := write(db, "CREATE TRIGGER fault BEFORE INSERT ON blobs WHEN new.name = 'poison' BEGIN SELECT RAISE("+fault+", 'injected fault'); END"); err != nil {
				t.Fatal(err)
			}
			poison := func(tx store.Tx) error {
				if err := creates("half")(tx); err != nil {
					return err
				}
				_ = tx.PutBlob("poison", nil) // deliberately ignored
				return nil
			}
			batch := []*request{
				newRequest(context.Background(), creates("a")),
				newRequest(context.Background(), poison),
				newRequest(context.Background(), creates("b")),
				newRequest(context.Background(), func(store.Tx) error { return refused }),
				newRequest(context.Background(), func(store.Tx) error { panic("a bug") }),
				newRequest(ended, creates("late")),
				newRequest(context.Background(), creates("b")),
			}
			db.writer.commit(batch)
			for i, want := range []func(error) bool{
				func(err error) bool { return err == nil },
				func(err error) bool { return err != nil && strings.Contains(err.Error(), "injected fault") },
				func(err error) bool { return err == nil },
				func(err error) bool { return errors.Is(err, refused) },
				func(err error) bool { return err != nil && strings.Contains(err.Error(), "a bug") },
				func(err error) bool { return errors.Is(err, context.Canceled) },
				func(err error) bool { return errors.Is(err, store.ErrExists) },
			} {
				if !batch[i].completed() || !want(batch[i].err) {
					t.Errorf("request %d: completed %v, %v", i, batch[i].completed(), batch[i].err)
				}
			}
			if err := db.View(context.Background(), func(r store.Reader) error {
				l, err := r.List(store.Query{Kind: "tenant"})
				if err == nil && (len(l.Objects) != 2 || l.Objects[0].Name != "a" || l.Objects[1].Name != "b") {
					t.Errorf("stored: %v", l.Objects)
				}
				return err
			}); err != nil {
				t.Fatal(err)
			}
		})
	}
}

func TestBatchReadsOnlyKeptWrites(t *testing.T) {
	db, refused := openStopped(t), errors.New("refused")
	setSpec := func(spec string, result error) func(store.Tx) error {
		return func(tx store.Tx) error {
			o, err := tx.Get("tenant", "a")
			if err != nil {
				return err
			}
			o.Spec = []byte(spec)
			return errors.Join(tx.Update(o), result)
		}
	}
	var specs []string
	read := func(tx store.Tx) error {
		o, err := tx.Get("tenant", "a")
		if err == nil {
			specs = append(specs, string(o.Spec))
			clear(o.Spec) // The caller owns the result.
		}
		return err
	}
	remove := func(tx store.Tx) error {
		_, err := tx.Delete("tenant", "a", 0)
		return err
	}
	var batch []*request
	for _, f := range []func(store.Tx) error{creates("a"), setSpec("1", nil), read, read, setSpec("2", refused), read, read, remove, read} {
		batch = append(batch, newRequest(t.Context(), f))
	}
	if err := db.writer.commit(batch); err != nil || strings.Join(specs, " ") != "1 1 1 1" {
		t.Errorf("read %q, %v; want the spec 1 four times", specs, err)
	}
}

func TestGroupCommit(t *testing.T) {
	db := openStopped(t)
	names := []string{"a", "b", "c"}
	var batch []*request
	for _, name := range names {
		batch = append(batch, newRequest(context.Background(), creates(name)))
	}
	first := db.feed.last() + 1
	commits, n, err := db.writer.tryCommit(batch)
	if err != nil || n != len(batch) {
		t.Fatal(n, err)
	}
	for i, c := range commits {
		if c.revision != first+int64(i) || len(c.changes) != 1 || c.changes[0].object.Name != names[i] {
			t.Errorf("commit %d: revision %d of %v", i, c.revision, c.changes)
		}
	}
	if len(commits) != len(names) {
		t.Errorf("%d commits", len(commits))
	}
}

func TestCommitWakesOnlyChangedKinds(t *testing.T) {
	db := openStopped(t)
	watch := func(kind string) *watcher {
		w, err := db.Watch(context.Background(), db.feed.last(), store.Query{Kind: kind})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(w.Close)
		return w.(*watcher)
	}
	tenants, machines := watch("tenant"), watch("machine")
	db.writer.commit([]*request{newRequest(context.Background(), creates("a")), newRequest(context.Background(), creates("b"))})
	if due := db.feed.takeDirty(); len(due) != 1 || due[0] != tenants {
		t.Errorf("woke %d watchers, want only the tenant watcher and not %p", len(due), machines)
	}
	if due := db.feed.takeDirty(); len(due) != 0 {
		t.Errorf("woke %d watchers again", len(due))
	}
}

func TestPageLimitReturnsErrFull(t *testing.T) {
	db := openStopped(t)
	pages, err := write(db, "PRAGMA page_count")
	if err != nil {
		t.Fatal(err)
	}
	limit := func(n int64) {
		if _, err := write(db, "PRAGMA max_page_count = "+strconv.FormatInt(n, 10)); err != nil {
			t.Fatal(err)
		}
	}
	limit(pages + 20)
	big := make([]byte, 200<<10)
	writeBig := func(tx store.Tx) error { return errors.Join(creates("b")(tx), tx.PutBlob("big", big)) }
	fits, tooBig := newRequest(context.Background(), creates("a")), newRequest(context.Background(), writeBig)
	db.writer.commit([]*request{fits, tooBig})
	if fits.err != nil || !errors.Is(tooBig.err, store.ErrFull) {
		t.Errorf("small write: %v; large write: %v, want ErrFull", fits.err, tooBig.err)
	}
	limit(pages + 1000)
	again := newRequest(context.Background(), writeBig)
	db.writer.commit([]*request{again})
	if again.err != nil {
		t.Errorf("after raising the limit: %v", again.err)
	}
}
