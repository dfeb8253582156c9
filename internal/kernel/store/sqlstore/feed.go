package sqlstore

import (
	"errors"
	"maps"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// commit holds the changes of one transaction.
type commit struct {
	revision int64
	// rollbacks is [Position.Rollbacks] when the commit was written or read.
	rollbacks int64
	changes   []change
	// size is the approximate memory use in bytes.
	size int
}

// changeOverhead estimates the memory that a change uses beyond its encoding, mostly for maps.
const changeOverhead = 1 << 10

// feed keeps recent commits in memory and notifies watchers. Each watcher has its own cursor; one
// that falls behind the feed reads the log table instead.
type feed struct {
	mu sync.RWMutex
	// recent holds consecutive revisions, starting at first.
	recent []*commit
	first  int64
	// rollbacks is [Position.Rollbacks] of the commits in the feed. It changes only while mu is held.
	rollbacks atomic.Int64
	// size and maxSize are in bytes.
	size, maxSize int
	subscribers   map[string]map[*watcher]struct{}
	stalled       error
	// dirty holds the kinds whose watchers have yet to be notified; pending wakes notifyLoop.
	dirty   map[string]struct{}
	pending chan struct{}
}

const (
	// After waking at least throttleThreshold watchers, notifyLoop pauses for up to maxThrottle.
	throttleThreshold = 100
	maxThrottle       = 100 * time.Millisecond
)

// maxRecent bounds the number of commits that are held in memory.
const maxRecent = 8192

func newFeed(maxSize int) *feed {
	return &feed{
		maxSize: maxSize, subscribers: map[string]map[*watcher]struct{}{},
		dirty: map[string]struct{}{}, pending: make(chan struct{}, 1),
	}
}

// publish makes commits visible to watchers, in order. It skips any that is not the next revision,
// or is from before a rollback.
func (f *feed) publish(commits []*commit) {
	if len(commits) == 0 {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	// The first revision that changes each kind.
	kinds := map[string]int64{}
	for _, c := range commits {
		if c.revision != f.first+int64(len(f.recent)) || c.rollbacks != f.rollbacks.Load() {
			continue
		}
		f.recent = append(f.recent, c)
		f.size += c.size
		for i := range c.changes {
			if kind := c.changes[i].object.Kind; kinds[kind] == 0 {
				kinds[kind] = c.revision
			}
		}
	}
	f.evict()
	for kind, revision := range kinds {
		for w := range f.subscribers[kind] {
			if nextMatch := w.nextMatch.Load(); nextMatch == 0 || revision < nextMatch {
				w.nextMatch.Store(revision)
			}
		}
		f.markDirty(kind)
	}
}

func (f *feed) markDirty(kind string) {
	f.dirty[kind] = struct{}{}
	select {
	case f.pending <- struct{}{}:
	default:
	}
}

// last returns the latest revision that the feed has reached.
func (f *feed) last() int64 {
	f.mu.RLock()
	defer f.mu.RUnlock()
	return f.first + int64(len(f.recent)) - 1
}

// catchUp advances the feed to a position that other processes have committed.
func (f *feed) catchUp(c Conn, kinds kindSet, to Position) error {
	revision := to.Revision
	last := f.last()
	if last >= revision {
		return nil
	}
	if revision-last <= scanLimit {
		err := c.Query(func(r Row) error {
			decoded, err := kinds.decodeCommit(r.Int64(0), r.Bytes(1))
			if err != nil {
				return errStopScan // Watchers get the error when they read the log.
			}
			decoded.rollbacks = to.Rollbacks
			f.publish([]*commit{decoded})
			return nil
		}, "SELECT revision, changes FROM log WHERE revision > ? AND revision <= ? ORDER BY revision", last, revision)
		if err != nil && !errors.Is(err, errStopScan) {
			return err
		}
	}
	f.jump(to)
	return nil
}

// Rewind ends all watches, and continues at a position with a higher count of rollbacks. The backend
// must call it before it passes that count to a transaction.
func (db *Store) Rewind(to Position) { db.feed.jump(to) }

// jump moves the feed to a later position without the commits in between, which watchers then read
// from the log table, unless they were compacted. A position after a rollback is later whatever its
// revision, and ends all watches.
func (f *feed) jump(to Position) {
	f.mu.Lock()
	defer f.mu.Unlock()
	next := f.first + int64(len(f.recent))
	rollbacks := f.rollbacks.Load()
	if to.Rollbacks < rollbacks || (to.Rollbacks == rollbacks && to.Revision < next) {
		return
	}
	f.rollbacks.Store(to.Rollbacks)
	f.recent = nil
	f.size = 0
	f.first = to.Revision + 1
	for kind, watchers := range f.subscribers {
		for w := range watchers {
			w.nextMatch.CompareAndSwap(0, next)
		}
		f.markDirty(kind)
	}
}

// SetStalled makes watchers return err, if it is not nil, instead of waiting. They would otherwise
// appear to be idle while other processes commit.
func (db *Store) SetStalled(err error) {
	f := db.feed
	f.mu.Lock()
	defer f.mu.Unlock()
	f.stalled = err
	if err != nil {
		for kind := range f.subscribers {
			f.markDirty(kind)
		}
	}
}

func (f *feed) stallError() error {
	f.mu.RLock()
	defer f.mu.RUnlock()
	return f.stalled
}

// notifyLoop wakes the watchers of changed kinds until stop is closed.
//
// Waking many watchers at once would starve the writer. The loop therefore yields after each one
// and, after a large fan-out, pauses for as long as the fan-out took. This also lets each watcher
// send several changes at a time.
func (f *feed) notifyLoop(stop <-chan struct{}) {
	for {
		select {
		case <-f.pending:
		case <-stop:
			return
		}
		start := time.Now()
		due := f.takeDirty()
		for _, w := range due {
			w.wake()
			runtime.Gosched()
		}
		if len(due) >= throttleThreshold {
			select {
			case <-time.After(min(time.Since(start), maxThrottle)):
			case <-stop:
				return
			}
		}
	}
}

// takeDirty returns the watchers of the dirty kinds and clears the set.
func (f *feed) takeDirty() (watchers []*watcher) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for kind := range f.dirty {
		watchers = slices.AppendSeq(watchers, maps.Keys(f.subscribers[kind]))
	}
	clear(f.dirty)
	return watchers
}

func (f *feed) evict() {
	drop := 0
	for ; f.size > f.maxSize || len(f.recent)-drop > maxRecent; drop++ {
		f.size -= f.recent[drop].size
		f.recent[drop] = nil
	}
	f.recent = f.recent[drop:]
	f.first += int64(drop)
}

// next returns the next commit that may match w, or nil if there is none yet. inMemory is false if
// that commit has been evicted. next also advances w.cursor, even past commits of other kinds, so that
// a watcher of a kind that rarely changes does not fall behind compaction.
func (f *feed) next(w *watcher) (c *commit, inMemory bool) {
	f.mu.RLock()
	defer f.mu.RUnlock()
	last := f.first + int64(len(f.recent)) - 1
	nextMatch := max(w.nextMatch.Load(), w.cursor+1)
	if w.nextMatch.Load() == 0 || nextMatch > last {
		w.nextMatch.Store(0)
		w.cursor = max(w.cursor, last)
		return nil, true
	}
	if nextMatch < f.first {
		w.cursor = nextMatch - 1
		return nil, false
	}
	w.cursor = nextMatch
	w.nextMatch.Store(nextMatch + 1)
	return f.recent[nextMatch-f.first], true
}

func (f *feed) subscribe(w *watcher) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, q := range w.queries {
		if f.subscribers[q.Kind] == nil {
			f.subscribers[q.Kind] = map[*watcher]struct{}{}
		}
		f.subscribers[q.Kind][w] = struct{}{}
	}
}

func (f *feed) unsubscribe(w *watcher) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, q := range w.queries {
		delete(f.subscribers[q.Kind], w)
	}
}
