package ratelimit

import (
	"context"
	"sync"

	"golang.org/x/sync/semaphore"
)

// Semaphore holds a weighted semaphore for each key that is in use, so that one key's waiters do
// not delay another's. It is safe for concurrent use.
type Semaphore[K comparable] struct {
	size int64

	mu   sync.Mutex
	keys map[K]*sharedSemaphore
}

type sharedSemaphore struct {
	*semaphore.Weighted
	users int // holders and waiters
}

// NewSemaphore returns a semaphore with the given size for each key.
func NewSemaphore[K comparable](size int64) *Semaphore[K] {
	return &Semaphore[K]{size: size, keys: map[K]*sharedSemaphore{}}
}

// Acquire waits for weight units of key, or for all of them if weight exceeds the size. Waiters are
// served in order. It returns ctx.Err() if ctx is done first. release is idempotent.
func (s *Semaphore[K]) Acquire(ctx context.Context, key K, weight int64) (release func(), err error) {
	s.mu.Lock()
	shared := s.keys[key]
	if shared == nil {
		shared = &sharedSemaphore{Weighted: semaphore.NewWeighted(s.size)}
		s.keys[key] = shared
	}
	shared.users++
	s.mu.Unlock()

	leave := func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		shared.users--
		if shared.users == 0 {
			delete(s.keys, key)
		}
	}
	weight = min(weight, s.size)
	if err := shared.Acquire(ctx, weight); err != nil {
		leave()
		return nil, err
	}
	return sync.OnceFunc(func() {
		shared.Release(weight)
		leave()
	}), nil
}
