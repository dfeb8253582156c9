// Package testkit provides fixtures shared by tests: a manual clock, a temporary store and network
// namespaces.
package testkit

import (
	"log/slog"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
)

// Clock stands still until it is moved.
type Clock struct {
	mu  sync.Mutex
	now time.Time
}

// NewClock makes a clock that shows a time.
func NewClock(now time.Time) *Clock { return &Clock{now: now} }

// Now is what the clock shows.
func (c *Clock) Now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.now
}

// Advance moves the clock on.
func (c *Clock) Advance(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.now = c.now.Add(d)
}

// Store opens a new store of the kinds, and closes it at the end of the test.
func Store(t testing.TB, kinds ...store.Kind) store.Store {
	t.Helper()
	return StoreIn(t, t.TempDir(), kinds...)
}

// StoreIn is [Store] in a folder of the caller's.
func StoreIn(t testing.TB, folder string, kinds ...store.Kind) store.Store {
	t.Helper()
	s, err := sqlite.Open(t.Context(), filepath.Join(folder, "store.db"), sqlite.Options{Kinds: kinds, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	return s
}
