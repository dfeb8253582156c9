package reconcile

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// stuckAfter is how long keys may be queued while no reconcile starts or finishes.
	stuckAfter = 5 * time.Minute
	// persistentAfter is how long a key must keep failing before its controller is unhealthy.
	persistentAfter = time.Minute
)

// Health describes the queue depth. It returns an error if a controller has queued keys but makes
// no progress, or has a key that panicked or keeps failing with an unexpected error.
func (m *Manager) Health() (string, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	waiting := 0
	var problems []string
	for _, r := range m.runners {
		n := r.queue.Len()
		waiting += n
		lastActive := r.lastActive.Load()
		inactive := lastActive > 0 && time.Since(time.Unix(lastActive, 0)) > stuckAfter
		if n > 0 && inactive {
			problems = append(problems, fmt.Sprintf("controller %s made no progress for %s", r.Name, stuckAfter))
		}
		if count, example := r.failures.summary(); count > 0 {
			if count > 1 {
				example += fmt.Sprintf(" (and %d more)", count-1)
			}
			problems = append(problems, fmt.Sprintf("controller %s: %s", r.Name, example))
		}
	}
	if len(problems) > 0 {
		return "", errors.New(strings.Join(problems, "; "))
	}
	return fmt.Sprintf("%d controllers, %d keys queued", len(m.runners), waiting), nil
}

// subject is a key, or an object that a source maps to keys.
type subject struct {
	source *sourceWatcher // nil for a key
	name   string
}

func (s subject) String() string {
	if s.source != nil {
		return fmt.Sprintf("map %s %q to keys", s.source.source.Query.Kind, s.name)
	}
	return fmt.Sprintf("reconcile %q", s.name)
}

// failure describes the consecutive failures of a subject.
type failure struct {
	since     time.Time
	err       error
	unhealthy bool
}

// failures tracks the subjects of one controller that fail because of a fault in the server.
type failures struct {
	mu      sync.Mutex
	current map[subject]failure
}

// record records the latest result for s. Only a success clears a panic.
func (f *failures) record(s subject, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	last, failed := f.current[s]
	switch {
	case err == nil:
		delete(f.current, s)
	case panics.From(err) != nil:
		f.current[s] = failure{err: err, unhealthy: true}
	case panics.From(last.err) != nil:
		// Keep reporting the panic.
	case expected(err):
		delete(f.current, s)
	case failed:
		f.current[s] = failure{since: last.since, err: err, unhealthy: time.Since(last.since) >= persistentAfter}
	default:
		f.current[s] = failure{since: time.Now(), err: err}
	}
}

// expected reports whether err says nothing about the health of a controller. A full disk or an
// unavailable database is reported by the store, which notices the recovery sooner.
func expected(err error) bool {
	_, marked := errors.AsType[expectedError](err)
	_, retry := RetryDelay(err)
	contention := errors.Is(err, store.ErrConflict) || errors.Is(err, store.ErrClaimed)
	diskFull := errors.Is(err, store.ErrFull) || errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
	reportedByStore := diskFull || errors.Is(err, store.ErrUnavailable)
	return marked || retry || contention || reportedByStore
}

// forget removes the failures of a source.
func (f *failures) forget(source *sourceWatcher) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for s := range f.current {
		if s.source == source {
			delete(f.current, s)
		}
	}
}

// summary returns the number of unhealthy subjects, and describes the one whose name sorts first.
func (f *failures) summary() (count int, example string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	var first subject
	for s, failure := range f.current {
		if !failure.unhealthy {
			continue
		}
		count++
		if count == 1 || s.name < first.name {
			first = s
		}
	}
	if count == 0 {
		return 0, ""
	}
	return count, fmt.Sprintf("%s: %.500s", first, f.current[first].err)
}
