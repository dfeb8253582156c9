package sqlstore_test

import (
	"context"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

func init() {
	sqlstore.OpenSQLite = func(path string, kinds []store.Kind) (store.Store, error) {
		return sqlite.Open(context.Background(), path, sqlite.Options{Kinds: kinds})
	}
}
