//go:build integration

package postgres_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/postgres"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
	"freehold.dev/freehold/internal/kernel/store/storetest"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

// backend gives each directory a schema. The processes that the crash test starts inherit the server.
func backend(t *testing.T, o sqlstore.Options) storetest.Backend {
	// A random walk takes about a second here, and SQLite's tests cover the code that is shared.
	if checks := flag.Lookup("rapid.checks"); checks.Value.String() == checks.DefValue {
		must(t, checks.Value.Set("10"))
	}
	const variable = "FREEHOLD_STORETEST_DSN"
	dsn := os.Getenv(variable)
	if dsn == "" {
		dsn = services.Postgres(t).DSN
		t.Setenv(variable, dsn)
	}
	var mu sync.Mutex
	return storetest.Backend{Shared: true, Open: func(ctx context.Context, dir string, kinds []store.Kind) (store.Store, error) {
		schema := fmt.Sprintf("s%.8x", sha256.Sum256([]byte(dir)))
		c, err := pgconn.Connect(t.Context(), dsn)
		if err != nil {
			return nil, err
		}
		mu.Lock()
		err = errors.Join(c.Exec(t.Context(), "CREATE SCHEMA IF NOT EXISTS "+schema).Close(), c.Close(t.Context()))
		mu.Unlock()
		if err != nil {
			return nil, err
		}
		o := o
		o.Kinds = kinds
		return postgres.Open(ctx, dsn+" search_path="+schema, o)
	}}
}

func TestPostgresContract(t *testing.T) { storetest.Run(t, backend(t, sqlstore.Options{})) }

var (
	options = sqlstore.Options{Kinds: []store.Kind{{Name: "tenant"}}}
	tenants = store.Query{Kind: "tenant"}
)

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func open(t *testing.T, dsn string) store.Store {
	t.Helper()
	s, err := postgres.Open(t.Context(), dsn, options)
	must(t, err)
	t.Cleanup(func() { _ = s.Close() })
	return s
}

// create gives the same hint as the API does.
func create(s store.Store, name string) error {
	ctx := store.ExpectEmpty(context.Background(), store.Query{Kind: "tenant", Name: name})
	return s.Update(ctx, func(tx store.Tx) error { return tx.Create(&store.Object{Kind: "tenant", Name: name}) })
}

func get(s store.Store, name string) error {
	return s.View(context.Background(), func(r store.Reader) error { _, err := r.Get("tenant", name); return err })
}

// next returns the result of w.Next once the database is available.
func next(t *testing.T, w store.Watcher) (b store.Batch, err error) {
	wait.Until(t, "the watch resumes", func() (any, bool) {
		b, err = tryNext(t, w)
		return err, !errors.Is(err, store.ErrUnavailable)
	})
	return b, err
}

func tryNext(t *testing.T, w store.Watcher) (store.Batch, error) {
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	return w.Next(ctx)
}

// watch returns a watcher that has consumed its snapshot.
func watch(t *testing.T, s store.Store) store.Watcher {
	t.Helper()
	w, err := s.Watch(t.Context(), 0, tenants)
	must(t, err)
	_, err = next(t, w)
	must(t, err)
	return w
}

func wantEvents(t *testing.T, w store.Watcher, names ...string) {
	t.Helper()
	for _, name := range names {
		if b, err := next(t, w); err != nil || b.Events[0].Object.Name != name {
			t.Fatalf("got %+v, %v; want an event for %q", b, err, name)
		}
	}
}

func wantError(t *testing.T, want error, errs ...error) {
	t.Helper()
	for i, err := range errs {
		if !errors.Is(err, want) {
			t.Errorf("call %d: got %v, want %v", i, err, want)
		}
	}
}

func TestRestart(t *testing.T) {
	db := services.Postgres(t)
	a, b := open(t, db.DSN), open(t, db.DSN)
	w := watch(t, b)
	must(t, create(a, "1"))
	for range 20 { // Fill the pool.
		must(t, get(a, "1"))
	}
	db.Stop()
	db.Start()
	must(t, get(a, "1"), create(a, "2"), a.Check(t.Context()))

	db.Stop()
	wantError(t, store.ErrUnavailable, get(a, "1"), create(a, "lost"), a.Check(t.Context()))
	db.Start()
	must(t, a.Check(t.Context()), create(a, "3"), create(b, "4"))
	wantEvents(t, w, "1", "2", "3", "4")
}

func TestHintsShareOneRoundTrip(t *testing.T) {
	t.Parallel()
	proxy := services.NewProxy(t, services.Postgres(t).Address, 0)
	s := open(t, "postgres://freehold@"+proxy.Address+"/postgres?sslmode=disable")
	var trips atomic.Int64
	proxy.Filter(func(toServer bool, data []byte) []byte {
		if toServer && bytes.Contains(data, []byte("counted")) {
			trips.Add(1)
		}
		return data
	})
	defer proxy.Filter(nil)
	name, children := store.Query{Kind: "tenant", Name: "counted"}, store.Query{Kind: "tenant", Prefix: "counted/"}
	must(t, s.Update(store.ExpectEmpty(t.Context(), name, children), func(tx store.Tx) error {
		_, err := tx.List(children)
		return errors.Join(err, tx.Create(&store.Object{Kind: "tenant", Name: "counted"}))
	}))
	if trips.Load() != 2 {
		t.Errorf("%d round trips, want one for the hints and one for the commit", trips.Load())
	}
}

func TestDatabaseErrors(t *testing.T) {
	db := services.Postgres(t)
	db.Exec("ALTER DATABASE postgres SET synchronous_commit = off")
	s := open(t, db.DSN)
	db.Exec(`CREATE FUNCTION fault() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
		IF current_setting('synchronous_commit') = 'off' THEN RAISE 'asynchronous commit'; END IF;
		IF new.name = 'full' THEN RAISE disk_full; END IF;
		RETURN new; END $$`)
	db.Exec("CREATE TRIGGER fault BEFORE INSERT ON objects FOR EACH ROW EXECUTE FUNCTION fault()")

	t.Run("DiskFullFailsOnlyItsUpdate", func(t *testing.T) {
		var group sync.WaitGroup
		for i := range 20 {
			group.Go(func() { wantError(t, store.ErrFull, create(s, "full")) })
			group.Go(func() { wantError(t, nil, create(s, fmt.Sprint(i))) })
		}
		group.Wait()
	})
	t.Run("HintsOfFailedBatchesAreDiscarded", func(t *testing.T) {
		handles := []store.Store{s, open(t, db.DSN)}
		const names = 10
		var created atomic.Int64
		var group sync.WaitGroup
		for i := range 4 * names {
			group.Go(func() { wantError(t, store.ErrFull, create(handles[i%2], "full")) })
			group.Go(func() {
				if err := create(handles[i%2], fmt.Sprint("contested", i/4)); err != nil {
					wantError(t, store.ErrExists, err)
				} else {
					created.Add(1)
				}
			})
		}
		group.Wait()
		if created.Load() != names {
			t.Errorf("%d creates succeeded, want %d", created.Load(), names)
		}
	})
	t.Run("LostCommitsEndWatches", func(t *testing.T) {
		must(t, create(s, "lost"))
		w := watch(t, s)
		lost := position(t, s).Revision
		// Like a memory snapshot, this leaves the origin of the epoch intact.
		db.Exec(`DELETE FROM objects WHERE name = 'lost'; DELETE FROM log WHERE revision = (SELECT revision FROM freehold_head);
			UPDATE freehold_head SET revision = revision - 1; UPDATE metadata SET value = value - 1 WHERE name LIKE 'commits/%'`)
		must(t, create(s, "after"))
		_, running := next(t, w)
		_, resumed := s.Watch(t.Context(), lost, tenants)
		wantError(t, store.ErrCompacted, running, resumed)
	})
	t.Run("NewerSchema", func(t *testing.T) {
		db.Exec("UPDATE freehold_head SET version = version + 1")
		_, opened := postgres.Open(t.Context(), db.DSN, options)
		for _, err := range []error{opened, create(s, "a"), s.Check(t.Context())} {
			if err == nil || !strings.Contains(err.Error(), "upgrade Freehold") {
				t.Errorf("got %v", err)
			}
		}
	})
	t.Run("PasswordIsNotShown", func(t *testing.T) {
		for _, url := range []string{
			"postgres://nobody:hunter2@" + db.Address + "/postgres", "postgres://u:hunter2@127.0.0.1:1/db",
			"postgres://u:hunter2%zz@host/db", "postgres://u:hunter2/x@host/db", "postgres://u:a@hunter2@127.0.0.1:1/db",
			"postgres:/u:hunter2@host", "postgres://u:hunter2@host/db?sslmode=wrong", "postgres://u:1/hunter2@127.0.0.1:1/db",
		} {
			if _, err := postgres.Open(t.Context(), url, options); err == nil || strings.Contains(err.Error(), "hunter2") {
				t.Errorf("%s: %v", url, err)
			}
		}
	})
}

// In a planned switchover, the old primary becomes read-only and keeps running.
func TestSwitchover(t *testing.T) {
	t.Parallel()
	old := services.Postgres(t)
	promoted := old.Standby()
	url := failoverURL(old, promoted)
	writer, reader := open(t, url), open(t, url)
	w := watch(t, reader)
	must(t, create(writer, "1"))
	wantEvents(t, w, "1")
	for range 20 { // Fill the pool.
		must(t, get(reader, "1"))
	}
	promote(t, old, promoted)
	old.Exec("ALTER SYSTEM SET default_transaction_read_only = on")
	old.Exec("SELECT pg_reload_conf()")
	wait.Until(t, "the old primary is read-only", func() (any, bool) {
		return nil, old.Count("SELECT current_setting('transaction_read_only')::bool::int") == 1
	})
	must(t, create(writer, "2"))
	for range 20 {
		must(t, get(reader, "2"))
	}
	wantEvents(t, w, "2")
}

func TestUnreplicatedCommitIsInvisible(t *testing.T) {
	t.Parallel()
	db := services.Postgres(t)
	a, b := open(t, db.DSN), open(t, db.DSN)
	db.Exec("ALTER SYSTEM SET synchronous_standby_names = 'absent'")
	db.Exec("SELECT pg_reload_conf()")
	wait.Until(t, "the setting is loaded", func() (any, bool) {
		return nil, db.Count("SELECT length(current_setting('synchronous_standby_names'))") > 0
	})
	db.Exec("CHECKPOINT") // The checkpointer applies the setting to all sessions.
	wantError(t, store.ErrOutcomeUnknown, create(a, "1"))
	wantError(t, store.ErrUnavailable, create(b, "2"))
	wantError(t, store.ErrNotFound, get(b, "1"))

	db.Exec("ALTER SYSTEM RESET synchronous_standby_names")
	db.Exec("SELECT pg_reload_conf()")
	wait.NoError(t, "the store recovers", func() error { return create(a, "2") })
	must(t, get(b, "1"))
}
