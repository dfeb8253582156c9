package cluster

import (
	"golang.org/x/sync/errgroup"

	"freehold.dev/freehold/internal/kernel/panics"
)

// maxConcurrentCalls limits how many machines of a tenant are called at once.
const maxConcurrentCalls = 16

// ForEach calls f concurrently for each item and its index, and waits for all calls to return. A panic
// in f continues in the caller.
func ForEach[T any](items []T, f func(int, T)) {
	var g errgroup.Group
	g.SetLimit(maxConcurrentCalls)
	for i, item := range items {
		g.Go(panics.Guard(func() error {
			f(i, item)
			return nil
		}))
	}
	panics.Resume(g.Wait())
}
