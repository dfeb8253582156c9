//go:build integration

package bench

import (
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/postgres"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
	"freehold.dev/freehold/internal/testkit/services"
)

// BenchmarkPostgresCreates measures concurrent durable creates on PostgreSQL, over HTTPS and directly
// on the store, on loopback and with a round trip of 1 ms. Baseline: the same on SQLite.
func BenchmarkPostgresCreates(b *testing.B) {
	db := services.DurablePostgres(b)
	slow := services.NewProxy(b, db.Address, 500*time.Microsecond)
	overHTTPS := func(b *testing.B, url string) measurement {
		b.Setenv("FREEHOLD_DATABASE_URL", url)
		b.Setenv("FREEHOLD_ROOT_KEY", strings.Repeat("0", 64))
		s := startServer(b, "--peer-listen", "127.0.0.1:0")
		var next atomic.Int64
		return drive(writers, func() { s.create(next.Add(1)) })
	}
	onStore := func(b *testing.B, url string) measurement {
		s := open(b, filepath.Join(diskDir(b), "store.db"))
		if url != "" {
			var err error
			if s, err = postgres.Open(b.Context(), url, sqlstore.Options{Kinds: []store.Kind{machines}}); err != nil {
				b.Fatal(err)
			}
			defer s.Close()
		}
		var next atomic.Int64
		return drive(writers, func() { create(b, s, machine(next.Add(1))) })
	}
	for _, c := range []struct {
		name, address string
		measure       func(*testing.B, string) measurement
	}{
		{"https_loopback", db.Address, overHTTPS}, {"https_1ms", slow.Address, overHTTPS},
		{"store_loopback", db.Address, onStore}, {"store_1ms", slow.Address, onStore},
	} {
		b.Run(c.name, func(b *testing.B) {
			for b.Loop() {
				db.Exec("DROP DATABASE IF EXISTS " + c.name + " WITH (FORCE)")
				db.Exec("CREATE DATABASE " + c.name)
				base := c.measure(b, "")
				got := c.measure(b, "postgres://freehold@"+c.address+"/"+c.name+"?sslmode=disable")
				got.report(b, "creates")
				b.ReportMetric(got.rate/base.rate, "x-sqlite")
			}
		})
	}
}
