package identity

import (
	"context"
	"crypto/sha256"
	"log/slog"
	"slices"
	"sync"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"freehold.dev/freehold/internal/kernel/store"
)

const cacheSize = 20_000

// principalCache maps the hashes of verified credentials to their principals.
type principalCache struct {
	entries *lru.Cache[[sha256.Size]byte, *Principal]

	mu sync.Mutex
	// epoch counts invalidations. A lookup that overlaps one may be stale and is not cached.
	epoch uint64
}

func newLRU[K comparable, V any]() *lru.Cache[K, V] {
	cache, _ := lru.New[K, V](cacheSize) // fails only if the size is not positive
	return cache
}

func (c *principalCache) get(token string, lookup func() (*Principal, error)) (*Principal, error) {
	key := sha256.Sum256([]byte(token))
	if p, ok := c.entries.Get(key); ok {
		return p, nil
	}
	c.mu.Lock()
	epoch := c.epoch
	c.mu.Unlock()

	p, err := lookup()

	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil && c.epoch == epoch {
		c.entries.Add(key, p)
	}
	return p, err
}

func (c *principalCache) purge() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.epoch++
	c.entries.Purge()
}

// invalidate must be called after committing a change to a user, token or session and before
// acknowledging it. Such changes are rare, so it empties the whole cache.
func (s *Service) invalidate() { s.cache.purge() }

// afterCommit invalidates the cache after a write to a user or token. A new object needs no
// invalidation, because failed lookups are not cached.
func (s *Service) afterCommit(created bool) {
	if !created {
		s.invalidate()
	}
}

// watchCredentials invalidates the cache when another writer changes the store, until ctx is done.
func (s *Service) watchCredentials(ctx context.Context) {
	for {
		err := s.watchOnce(ctx)
		s.invalidate()
		if ctx.Err() != nil {
			return
		}
		s.config.Logger.Warn("credential watch failed; restarting", slog.Any("error", err))
		select {
		case <-ctx.Done():
		case <-time.After(time.Second):
		}
	}
}

func (s *Service) watchOnce(ctx context.Context) error {
	w, err := s.config.Store.Watch(ctx, 0, store.Query{Kind: Users.Kind.Name}, store.Query{Kind: Tokens.Kind.Name}, store.Query{Kind: Sessions.Kind.Name})
	if err != nil {
		return err
	}
	defer w.Close()
	for {
		batch, err := w.Next(ctx)
		if err != nil {
			return err
		}
		// At generation 1 the spec has never changed, so the event only records a use or a login.
		mayChangeAccess := func(e store.Event) bool { return e.Type == store.Deleted || e.Object.Generation > 1 }
		if batch.Initial || slices.ContainsFunc(batch.Events, mayChangeAccess) {
			s.invalidate()
		}
	}
}
