//go:build integration

package postgres_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/lease"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/postgres"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

func failoverURL(primary, standby *services.Database) string {
	return "postgres://freehold@" + primary.Address + "," + standby.Address + "/postgres?sslmode=disable"
}

// promote promotes standby once it has everything that primary has committed so far.
func promote(t *testing.T, primary, standby *services.Database) {
	t.Helper()
	written := primary.Count("SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint")
	wait.Until(t, "the standby catches up", func() (any, bool) {
		replayed := standby.Count("SELECT (pg_last_wal_replay_lsn() - '0/0')::bigint")
		return replayed, replayed >= written
	})
	standby.Promote()
}

// lead returns a context that is bound to a new term as the leader.
func lead(t *testing.T, s store.Store) context.Context {
	t.Helper()
	term, err := lease.NewElector(s, slog.New(slog.DiscardHandler)).Acquire(t.Context(), lease.Holder{Name: "leader"})
	must(t, err)
	t.Cleanup(func() { term.Release(t.Context()) })
	ctx, cancel := term.Bind(t.Context())
	t.Cleanup(cancel)
	// Only the fence may stop the calls, not the cancellation that follows.
	return context.WithoutCancel(ctx)
}

func writeAsLeader(ctx context.Context, s store.Store) error {
	return lease.Fence(s).Update(ctx, func(tx store.Tx) error { return tx.PutBlob("decision", nil) })
}

func TestFailoverToLaggingStandby(t *testing.T) {
	// The failover loses two revisions, and another server writes first.
	for name, writes := range map[string]int{"LowerRevision": 1, "SameRevision": 2, "HigherRevision": 3} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			primary := services.Postgres(t)
			standby := primary.Standby()
			url := failoverURL(primary, standby)
			leader, follower := open(t, url), open(t, url)
			must(t, create(leader, "kept"))
			term := lead(t, leader)
			promote(t, primary, standby)
			must(t, create(leader, "lost-1"), create(leader, "lost-2"))
			watchers := []store.Watcher{watch(t, leader), watch(t, follower)}
			other := open(t, standby.DSN)
			for i := range writes {
				must(t, create(other, fmt.Sprint(i)))
			}
			primary.Stop()

			wantError(t, lease.ErrLost, writeAsLeader(term, leader))
			must(t, get(follower, "kept"))
			resumed := watch(t, follower)
			must(t, create(leader, "after"), create(leader, "beyond the lost revisions"))
			for _, w := range watchers {
				_, err := next(t, w)
				wantError(t, store.ErrCompacted, err)
			}
			wantEvents(t, resumed, "after")
		})
	}
}

// A restore in place changes neither the timeline nor the connections.
func TestRestoreUnderOpenStore(t *testing.T) {
	t.Parallel()
	db := services.Postgres(t)
	for name, keptEntries := range map[string]int{"with_log": 10, "without_log": 0} {
		t.Run(name, func(t *testing.T) {
			db.Exec(fmt.Sprintf("CREATE SCHEMA %[1]s; CREATE SCHEMA %[1]s_backup", name))
			s := open(t, db.DSN+" search_path="+name)
			backup := open(t, db.DSN+" search_path="+name+"_backup")
			must(t, create(s, "lost"), create(backup, "1"), create(backup, "2"))
			must(t, backup.Compact(t.Context(), 0, keptEntries), backup.Close())
			term := lead(t, s)
			w := watch(t, s)
			restore := ""
			for _, table := range []string{"freehold_head", "objects", "log", "metadata"} {
				restore += fmt.Sprintf("LOCK %[1]s.%[2]s IN EXCLUSIVE MODE; DELETE FROM %[1]s.%[2]s; INSERT INTO %[1]s.%[2]s TABLE %[1]s_backup.%[2]s;", name, table)
			}
			db.Exec(restore)

			_, err := lease.Fence(s).Watch(term, 0, tenants)
			wantError(t, lease.ErrLost, err)
			must(t, create(s, "after"))
			_, err = next(t, w)
			wantError(t, store.ErrCompacted, err)
		})
	}
}

func position(t *testing.T, s store.Store) (at sqlstore.Position) {
	t.Helper()
	must(t, s.View(t.Context(), func(r store.Reader) error {
		at = sqlstore.Position{Revision: r.Revision(), Rollbacks: r.Rollbacks()}
		return nil
	}))
	return at
}

func TestLossWithoutEvidenceInLog(t *testing.T) {
	for name, write := range map[string]func(store.Store) error{
		"NoObjectChanged": func(s store.Store) error {
			return s.Update(t.Context(), func(tx store.Tx) error { return tx.PutBlob("blob", nil) })
		},
		"LogCompacted": func(s store.Store) error {
			return errors.Join(create(s, "a"), s.Compact(t.Context(), -time.Hour, 0))
		},
		"SameLogTime": func(s store.Store) error { return create(s, "a") },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			primary := services.Postgres(t)
			standby := primary.Standby()
			url := failoverURL(primary, standby)
			writer, reader := open(t, url), open(t, url)
			primary.Exec("UPDATE freehold_head SET time = $1", time.Now().Add(time.Hour).UnixMicro())
			promote(t, primary, standby)
			other := open(t, standby.DSN)
			must(t, write(writer), write(other))
			position(t, reader)
			primary.Stop()

			// The recovery of one server must not look like another loss to the others.
			for round := range 3 {
				for s, want := range map[store.Store]int64{writer: 1, reader: 1, other: 0} {
					if got := position(t, s).Rollbacks; got != want {
						t.Fatalf("round %d: got %d rollbacks, want %d", round, got, want)
					}
					must(t, create(s, rand.Text()))
				}
			}
		})
	}
}

func TestLostRevisionIsNotIssuedAgain(t *testing.T) {
	// Each function saves the state of db. Its result goes back to that state and returns the URL.
	for name, save := range map[string]func(*testing.T, *services.Database) func() string{
		"Failover": func(t *testing.T, db *services.Database) func() string {
			standby := db.Standby()
			promote(t, db, standby)
			return func() string { return standby.DSN }
		},
		"Restore": func(_ *testing.T, db *services.Database) func() string {
			dump := db.Dump()
			return func() string {
				db.Restore(dump, "--clean")
				return db.DSN
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db := services.Postgres(t)
			s := open(t, db.DSN)
			must(t, create(s, "first"))
			kept := position(t, s).Revision
			must(t, create(s, "kept"))
			goBack := save(t, db)
			must(t, create(s, "reused"))
			lost := position(t, s).Revision
			must(t, s.Close()) // No server remembers the lost commit.

			s = open(t, goBack())
			must(t, create(s, "reused"), s.Compact(t.Context(), 0, 10))
			_, err := s.Watch(t.Context(), lost, tenants)
			wantError(t, store.ErrCompacted, err)
			wantError(t, store.ErrConflict, s.Update(t.Context(), func(tx store.Tx) error {
				_, err := tx.Delete("tenant", "reused", lost)
				return err
			}))

			w, err := s.Watch(t.Context(), kept, tenants)
			must(t, err)
			wantEvents(t, w, "kept", "reused")
			must(t, s.View(t.Context(), func(r store.Reader) error {
				batches, err := r.Changes(kept, 10, tenants)
				if len(batches) != 2 {
					t.Errorf("got %d recent changes, want 2", len(batches))
				}
				return err
			}))
		})
	}
}

func TestUnfinishedRestoreIsUnavailable(t *testing.T) {
	t.Parallel()
	db := services.Postgres(t)
	s := open(t, db.DSN)
	must(t, create(s, "kept"))
	dump := db.Dump()
	db.Exec("ALTER TABLE metadata RENAME TO dropped")
	wantError(t, store.ErrUnavailable, get(s, "kept"))
	db.Exec("ALTER TABLE dropped RENAME TO metadata")
	db.Restore(dump, "--clean", "--section=pre-data")
	wantError(t, store.ErrUnavailable, get(s, "kept"))
	db.Restore(dump, "--data-only", "--table=freehold_head", "--table=kinds", "--table=log", "--table=metadata")
	wantError(t, store.ErrUnavailable, get(s, "kept"), create(s, "early"),
		postgres.Export(t.Context(), db.DSN, func(sqlstore.Source) error { return nil }))

	db.Restore(dump, "--data-only", "--table=objects", "--table=terms")
	db.Restore(dump, "--section=post-data")
	must(t, get(s, "kept"), create(s, "after"))
}

func TestLossIsNoticedAfterOthersHaveWritten(t *testing.T) {
	t.Parallel()
	db := services.Postgres(t)
	db.Exec("CREATE ROLE absent SUPERUSER LOGIN PASSWORD 'absent'")
	other := open(t, db.DSN)
	must(t, create(other, "kept"), other.Close())
	s := open(t, "postgres://absent:absent@"+db.Address+"/postgres?sslmode=disable")
	db.Exec("CREATE TABLE saved AS SELECT * FROM metadata WHERE name <> 'origin'")
	must(t, s.Update(t.Context(), func(tx store.Tx) error { return tx.PutBlob("lost", nil) }))

	db.Exec("ALTER ROLE absent NOLOGIN")
	db.Exec("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = 'absent'")
	// Like a memory snapshot, this leaves the origin of the epoch intact.
	db.Exec("DELETE FROM blobs; DELETE FROM metadata WHERE name <> 'origin'; INSERT INTO metadata TABLE saved")
	other = open(t, db.DSN)
	must(t, create(other, "a"), create(other, "b"), create(other, "c"))
	db.Exec("ALTER ROLE absent LOGIN")
	if got := position(t, s).Rollbacks; got != 1 {
		t.Errorf("got %d rollbacks, want 1", got)
	}
}
