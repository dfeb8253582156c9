package summary

import (
	"context"
	"fmt"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

// Service gives the server itself access to the summaries that the routes serve.
type Service interface {
	// Collector reports the health of the objects.
	prometheus.Collector
	// Attention returns the objects that the console lists as needing attention, whatever role they
	// require. It also returns the objects with the given IDs, if they exist. The order is unspecified.
	Attention(ctx context.Context, ids []string) ([]Item, error)
}

// Item is the summary of one object. It shares memory with the cache, and must not be modified.
type Item struct {
	meta.Summary
	// ID identifies the object even if its parent changes.
	ID string
	// Object is the value from [Source.Summarize] if the object is failing or has a warning, and otherwise nil.
	Object any
}

// Attention implements [Service].
func (s *server) Attention(ctx context.Context, ids []string) ([]Item, error) {
	wanted := map[key]bool{}
	for _, id := range ids {
		storedKind, name, _ := strings.Cut(id, "/")
		wanted[key{storedKind, name}] = true
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.Store.View(ctx, func(r store.Reader) error { return s.index.update(r) }); err != nil {
		return nil, fmt.Errorf("read the health of objects: %w", err)
	}
	var items []Item
	for k, e := range s.index.entries {
		listed := needsAttention(e.Health) && !e.Auxiliary && !s.index.sources[k.storedKind].Covered
		if listed || wanted[k] {
			items = append(items, Item{Summary: e.Summary, ID: k.storedKind + "/" + k.name, Object: e.object})
		}
	}
	return items, nil
}
