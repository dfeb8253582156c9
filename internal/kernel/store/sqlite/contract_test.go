package sqlite_test

import (
	"context"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/kernel/store/storetest"
)

var tenants = []store.Kind{{Name: "tenant", Version: 1}}

func backend(o sqlite.Options) storetest.Backend {
	return storetest.Backend{
		Open: func(ctx context.Context, dir string, kinds []store.Kind) (store.Store, error) {
			o := o
			o.Kinds = kinds
			return sqlite.Open(ctx, filepath.Join(dir, "store.db"), o)
		},
	}
}

func TestContract(t *testing.T) { storetest.Run(t, backend(sqlite.Options{})) }

// With a tiny feed, watchers read the log table.
func TestWatchFromLogTable(t *testing.T) {
	storetest.RunWatches(t, backend(sqlite.Options{RecentBytes: 1}))
}
