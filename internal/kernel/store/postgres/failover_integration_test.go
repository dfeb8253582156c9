//go:build integration

package postgres_test

import (
	"context"
	"fmt"
	"log/slog"
	"testing"

	"freehold.dev/freehold/internal/kernel/lease"
	"freehold.dev/freehold/internal/kernel/store"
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
