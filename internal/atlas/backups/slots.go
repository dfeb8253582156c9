package backups

import (
	"slices"
	"sync"
)

// limit is the most transfers that may run at once in a scope, such as "on host h1".
type limit struct {
	scope string
	max   int
}

// slots bounds concurrent transfers without blocking a controller's workers.
type slots struct {
	wake func(key string)

	mu      sync.Mutex
	used    map[string]int
	waiting []string
}

func newSlots(wake func(key string)) *slots { return &slots{wake: wake, used: map[string]int{}} }

// acquire takes a slot in each scope. If one has none, it returns nil and that scope, and wakes key after
// the next release.
func (s *slots) acquire(key string, limits ...limit) (release func(), full string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, l := range limits {
		if s.used[l.scope] < l.max {
			continue
		}
		if !slices.Contains(s.waiting, key) {
			s.waiting = append(s.waiting, key)
		}
		return nil, l.scope
	}
	for _, l := range limits {
		s.used[l.scope]++
	}
	return func() {
		for _, key := range s.release(limits) {
			s.wake(key)
		}
	}, ""
}

func (s *slots) release(limits []limit) (waiting []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, l := range limits {
		s.used[l.scope]--
		if s.used[l.scope] == 0 {
			delete(s.used, l.scope)
		}
	}
	waiting, s.waiting = s.waiting, nil
	return waiting
}
