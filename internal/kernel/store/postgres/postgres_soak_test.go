//go:build integration && soak

//soak:part postgres

package postgres_test

import (
	"bytes"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
	"freehold.dev/freehold/internal/kernel/store/storetest"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

// With a tiny feed, watchers read the log table.
func TestPostgresWatchFromLogTable(t *testing.T) {
	storetest.RunWatches(t, backend(t, sqlstore.Options{RecentBytes: 1}))
}

func TestNetworkFaults(t *testing.T) {
	db := services.Postgres(t)
	// setUp returns a handle behind a proxy and a direct one, in a new database.
	setUp := func(t *testing.T) (proxy *services.Proxy, proxied, direct store.Store) {
		name := strings.ToLower(strings.TrimPrefix(t.Name(), "TestNetworkFaults/"))
		db.Exec("CREATE DATABASE " + name)
		proxy = services.NewProxy(t, db.Address, 0)
		return proxy, open(t, "postgres://freehold@"+proxy.Address+"/"+name+"?sslmode=disable"), open(t, db.DSN+" dbname="+name)
	}
	// The cases mostly wait, so they need not be limited like parallel tests.
	var group sync.WaitGroup
	defer group.Wait()
	run := func(name string, f func(t *testing.T, proxy *services.Proxy, proxied, direct store.Store)) {
		group.Go(func() {
			t.Run(name, func(t *testing.T) {
				proxy, proxied, direct := setUp(t)
				defer proxy.Filter(nil)
				f(t, proxy, proxied, direct)
			})
		})
	}
	drop := func(bool, []byte) []byte { return nil }

	run("BlackHole", func(t *testing.T, proxy *services.Proxy, proxied, direct store.Store) {
		w := watch(t, proxied)
		proxy.Filter(drop)
		// One after the other, these calls would take minutes.
		const calls = 100
		errs := make(chan error, 2*calls)
		for range calls {
			go func() { errs <- create(proxied, "lost") }()
			go func() { errs <- proxied.Check(t.Context()) }()
		}
		must(t, create(direct, "1"), create(direct, "2"))
		for range 2 * calls {
			wantError(t, store.ErrUnavailable, wait.Receive(t, "a call fails", errs))
		}
		_, err := tryNext(t, w)
		wantError(t, store.ErrUnavailable, err)
		proxy.Filter(nil)
		wait.NoError(t, "the store recovers", func() error { return create(proxied, "3") })
		wantEvents(t, w, "1", "2", "3")
	})
	run("CompactedPastTail", func(t *testing.T, proxy *services.Proxy, proxied, direct store.Store) {
		w := watch(t, proxied)
		proxy.Filter(drop)
		must(t, create(direct, "1"), create(direct, "2"), direct.Compact(t.Context(), 0, 1))
		proxy.Cut()
		proxy.Filter(nil)
		wait.NoError(t, "the store recovers", func() error { return proxied.Check(t.Context()) })
		_, err := next(t, w)
		wantError(t, store.ErrCompacted, err)
		w = watch(t, proxied)
		must(t, create(direct, "3"))
		wantEvents(t, w, "3")
	})
	run("FrozenInCallback", func(t *testing.T, _ *services.Proxy, frozen, direct store.Store) {
		err := frozen.Update(t.Context(), func(tx store.Tx) error {
			return errors.Join(tx.Create(&store.Object{Kind: "tenant", Name: "lost"}), create(direct, "1"))
		})
		wantError(t, store.ErrUnavailable, err)
		wantError(t, store.ErrNotFound, get(direct, "lost"))
		must(t, get(frozen, "1"), create(frozen, "2"))
	})
	run("FrozenInPipeline", func(t *testing.T, proxy *services.Proxy, proxied, direct store.Store) {
		put := func(data string) error {
			return proxied.Update(t.Context(), func(tx store.Tx) error {
				return errors.Join(tx.PutBlob("a", nil), tx.PutBlob("b", []byte(data)))
			})
		}
		must(t, put("prepare the statements"))
		stalled, failed := make(chan struct{}), make(chan error, 1)
		var cut atomic.Bool
		proxy.Filter(func(_ bool, data []byte) []byte {
			if cut.Load() {
				return nil
			}
			before, _, found := bytes.Cut(data, []byte("stall here"))
			if found {
				cut.Store(true)
				close(stalled)
			}
			return before
		})
		go func() { failed <- put("stall here") }()
		wait.Receive(t, "the pipeline stalls", stalled)
		must(t, create(direct, "1"))
		wantError(t, store.ErrUnavailable, wait.Receive(t, "the update fails", failed))
	})
	run("UnknownOutcome", func(t *testing.T, proxy *services.Proxy, proxied, direct store.Store) {
		w := watch(t, proxied)
		proxy.Filter(func(toServer bool, data []byte) []byte {
			if !toServer && bytes.Contains(data, []byte("COMMIT")) {
				proxy.Cut()
				return nil
			}
			return data
		})
		runs := 0
		err := proxied.Update(t.Context(), func(tx store.Tx) error {
			runs++
			return tx.Create(&store.Object{Kind: "tenant", Name: "1"})
		})
		if wantError(t, store.ErrOutcomeUnknown, err); runs != 1 {
			t.Errorf("the callback ran %d times", runs)
		}
		must(t, get(direct, "1"))
		wantEvents(t, w, "1")
	})
}
