package sqlstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"k8s.io/apimachinery/pkg/labels"

	"freehold.dev/freehold/internal/kernel/store"
)

// scanLimit bounds how many log entries a watcher reads in one view of the store.
const scanLimit = 1000

// readAheadLimit replaces scanLimit if [Options.ReadAhead] is set.
const readAheadLimit = 128

// errRolledBack ends the watches that started before the database lost commits.
var errRolledBack = fmt.Errorf("%w: the database has gone back to an earlier revision", store.ErrCompacted)

// watcher implements [store.Watcher]. Next and Ready must not be called concurrently.
type watcher struct {
	db *Store
	queries
	// initial is set until the snapshot has been delivered.
	initial bool
	// cursor is the last revision that was delivered or skipped.
	cursor int64
	// nextMatch is a lower bound on the next revision that may match, or 0 if there is none. The
	// feed maintains it.
	nextMatch atomic.Int64
	// backlog holds the batches up to cursor that were read ahead from the log table.
	backlog []store.Batch
	// rollbacks is [Position.Rollbacks] at the start of the watch, which ends when that changes.
	rollbacks int64
	// woken is signaled when a watched kind changes.
	woken     chan struct{}
	closed    chan struct{}
	closeOnce sync.Once
}

// Watch implements [store.Store].
func (db *Store) Watch(ctx context.Context, since int64, qs ...store.Query) (store.Watcher, error) {
	if len(qs) == 0 {
		return nil, fmt.Errorf("watch requires at least one query")
	}
	if err := db.kinds.checkQueries(qs); err != nil {
		return nil, err
	}
	initial := since == 0
	rollbacks := db.feed.rollbacks.Load()
	if !initial {
		if err := db.view(ctx, func(r *reader) (err error) {
			if since == store.Oldest {
				rollbacks = r.rollbacks
				since, err = r.compacted()
				return err
			}
			return r.checkRetained(since)
		}); err != nil {
			return nil, err
		}
	}
	w := &watcher{
		db: db, queries: slices.Clone(qs), initial: initial, cursor: since, rollbacks: rollbacks,
		woken: make(chan struct{}, 1), closed: make(chan struct{}),
	}
	if !initial {
		w.nextMatch.Store(since + 1)
	}
	db.feed.subscribe(w)
	return w, nil
}

// Close implements [store.Watcher].
func (w *watcher) Close() {
	w.closeOnce.Do(func() {
		w.db.feed.unsubscribe(w)
		close(w.closed)
	})
}

func (w *watcher) wake() {
	select {
	case w.woken <- struct{}{}:
	default:
	}
}

// Next implements [store.Watcher].
func (w *watcher) Next(ctx context.Context) (store.Batch, error) {
	for {
		if err := w.checkOpen(ctx); err != nil {
			return store.Batch{}, err
		}
		if w.initial {
			return w.snapshot(ctx)
		}
		batch, inMemory := w.readFeed()
		if len(batch.Events) > 0 {
			return batch, nil
		}
		if !inMemory {
			if err := w.readLog(ctx); err != nil {
				return store.Batch{}, err
			}
			continue
		}
		if err := w.db.feed.stallError(); err != nil {
			return store.Batch{}, err
		}
		select {
		case <-w.woken:
		case <-w.closed:
		case <-w.db.writer.stopped:
		case <-ctx.Done():
		}
	}
}

// checkOpen returns an error if the watcher or store is closed, or ctx is done.
func (w *watcher) checkOpen(ctx context.Context) error {
	select {
	case <-w.closed:
		return store.ErrClosed
	case <-w.db.writer.stopped:
		return store.ErrClosed
	default:
	}
	if w.rollbacks != w.db.feed.rollbacks.Load() {
		return errRolledBack
	}
	return ctx.Err()
}

// snapshot returns the current state and moves the cursor to its revision.
func (w *watcher) snapshot(ctx context.Context) (store.Batch, error) {
	batch := store.Batch{Initial: true}
	err := w.db.view(ctx, func(r *reader) error {
		if r.rollbacks != w.rollbacks {
			return errRolledBack
		}
		batch.Revision, batch.Events = r.revision, nil
		seen := map[objectKey]bool{}
		for _, q := range w.queries {
			q.Offset = 0
			q.Limit = 0
			q.MaxBytes = 0
			q.NewestFirst = false
			l, err := r.List(q)
			if err != nil {
				return err
			}
			for _, o := range l.Objects {
				if key := (objectKey{o.Kind, o.Name}); !seen[key] {
					seen[key] = true
					batch.Events = append(batch.Events, store.Event{Type: store.Added, Object: o})
				}
			}
		}
		return nil
	})
	if err != nil {
		return store.Batch{}, err
	}
	w.initial, w.cursor = false, batch.Revision
	return batch, nil
}

// readFeed returns the next matching batch from memory, or an empty one. inMemory is false if the
// watcher has fallen behind the feed.
func (w *watcher) readFeed() (batch store.Batch, inMemory bool) {
	if len(w.backlog) > 0 {
		batch = w.backlog[0]
		w.backlog = slices.Delete(w.backlog, 0, 1)
		return batch, true
	}
	for {
		c, inMemory := w.db.feed.next(w)
		if c == nil {
			return store.Batch{}, inMemory
		}
		if events := w.events(c.changes); len(events) > 0 {
			return store.Batch{Revision: c.revision, Events: events}, true
		}
	}
}

// Ready implements [store.Watcher].
func (w *watcher) Ready() (store.Batch, bool) {
	if w.initial || w.checkOpen(context.Background()) != nil {
		return store.Batch{}, false
	}
	batch, _ := w.readFeed()
	return batch, len(batch.Events) > 0
}

// readLog advances the cursor in the log table and adds the matching batches to the backlog.
func (w *watcher) readLog(ctx context.Context) error {
	cursor := w.cursor
	limit := scanLimit
	room := w.db.options.ReadAhead
	if room > 0 {
		limit = readAheadLimit
	}
	var batches []store.Batch
	err := w.db.view(ctx, func(r *reader) error {
		if err := r.checkRetained(cursor); err != nil {
			return err
		}
		return r.eachCommit(cursor, limit, oldestFirst, func(c *commit) bool {
			cursor = c.revision
			if events := w.events(c.changes); len(events) > 0 {
				batches = append(batches, store.Batch{Revision: c.revision, Events: events})
				room -= c.size
			}
			return room >= 0
		})
	})
	if err == nil {
		w.cursor, w.backlog = cursor, batches
	}
	return err
}

type queries []store.Query

// events converts changes to the events that a watcher of qs sees.
func (qs queries) events(changes []change) []store.Event {
	var events []store.Event
	for i := range changes {
		c := &changes[i]
		matchedBefore := c.op != created && qs.matches(c.object, c.previousLabels, c.previousTerms)
		matchesNow := c.op != deleted && qs.matches(c.object, c.object.Labels, c.indexTerms)
		switch {
		case matchedBefore && matchesNow:
			events = append(events, store.Event{Type: store.Modified, Object: c.object})
		case matchesNow:
			events = append(events, store.Event{Type: store.Added, Object: c.object})
		case matchedBefore:
			events = append(events, store.Event{Type: store.Deleted, Object: c.object})
		}
	}
	return events
}

func (qs queries) matches(o *store.Object, set map[string]string, terms []term) bool {
	for i := range qs {
		if queryMatches(&qs[i], o, set, terms) {
			return true
		}
	}
	return false
}

// queryMatches reports whether q selects o when o has the given labels and index terms.
func queryMatches(q *store.Query, o *store.Object, set labels.Set, terms []term) bool {
	switch {
	case q.Kind != o.Kind, !strings.HasPrefix(o.Name, q.Prefix):
		return false
	case q.Name != "" && q.Name != o.Name:
		return false
	case q.Selector != nil && !q.Selector.Matches(set):
		return false
	}
	return q.Index == "" || slices.Contains(terms, term{indexField(q.Index), q.Value})
}

// Changes implements [store.Reader].
func (r *reader) Changes(since int64, last int, qs ...store.Query) ([]store.Batch, error) {
	if r.ended {
		return nil, errTxDone
	}
	if err := r.kinds.checkQueries(qs); err != nil {
		return nil, err
	}
	if since != 0 {
		if err := r.checkRetained(since); err != nil {
			return nil, err
		}
	}
	var batches []store.Batch
	size, maxBytes := 0, 0
	for _, q := range qs {
		maxBytes = max(maxBytes, q.MaxBytes)
	}
	// Reading backward avoids decoding the commits that do not fit.
	err := r.eachCommit(since, last, newestFirst, func(c *commit) bool {
		batch := store.Batch{Revision: c.revision, Events: queries(qs).events(c.changes)}
		if len(batch.Events) == 0 {
			return true
		}
		size += batch.Size()
		if maxBytes > 0 && size > maxBytes && len(batches) > 0 {
			return false
		}
		batches = append(batches, batch)
		return true
	})
	slices.Reverse(batches)
	return batches, err
}

// checkQueries returns an error if a query names an unregistered kind.
func (s kindSet) checkQueries(qs []store.Query) error {
	for _, q := range qs {
		if _, err := s.get(q.Kind); err != nil {
			return err
		}
	}
	return nil
}

// emptyRevision is the revision of a new store. It has no log entry.
const emptyRevision = 1

// checkRetained returns ErrCompacted unless the store has had revision, and the log holds every change
// after it.
func (r *reader) checkRetained(revision int64) error {
	var compacted int64
	var logged bool
	err := r.conn.Query(func(row Row) error {
		compacted = row.Int64(0)
		logged = row.Int64(1) > 0
		return nil
	}, "SELECT value, (SELECT count(*) FROM log WHERE revision = ?) FROM metadata WHERE name = 'compacted'", revision)
	switch {
	case err != nil:
		return fmt.Errorf("read the log: %w", err)
	case revision < compacted:
		return fmt.Errorf("changes after %d: %w up to %d", revision, store.ErrCompacted, compacted)
	case revision > max(compacted, emptyRevision) && !logged:
		return fmt.Errorf("changes after %d: %w: the latest revision is %d", revision, store.ErrUnknownRevision, r.revision)
	}
	return nil
}

// compacted returns the highest revision that was deleted from the log.
func (r *reader) compacted() (int64, error) {
	revision, err := queryInt(r.conn, "SELECT value FROM metadata WHERE name = 'compacted'")
	if err != nil {
		return 0, fmt.Errorf("read the log: %w", err)
	}
	return revision, nil
}

// logOrder is an SQL sort direction for revisions.
type logOrder string

const oldestFirst, newestFirst logOrder = "ASC", "DESC"

// eachCommit calls f for up to limit commits after the given revision, until f returns false.
func (r *reader) eachCommit(after int64, limit int, order logOrder, f func(*commit) bool) error {
	err := r.conn.Query(func(row Row) error {
		c, err := r.kinds.decodeCommit(row.Int64(0), row.Bytes(1))
		if err == nil && !f(c) {
			return errStopScan
		}
		return cmp.Or(err, r.canceled())
	}, "SELECT revision, changes FROM log WHERE revision > ? ORDER BY revision "+string(order)+limitSQL, after, max(limit, 0))
	if err != nil && !errors.Is(err, errStopScan) {
		return fmt.Errorf("read the log after %d: %w", after, err)
	}
	return nil
}

// decodeCommit decodes a log entry and upgrades its objects. It omits kinds that are no longer
// registered, which no watcher can request.
func (s kindSet) decodeCommit(revision int64, data []byte) (*commit, error) {
	changes, err := decodeChanges(data)
	if err != nil {
		return nil, err
	}
	changes = slices.DeleteFunc(changes, func(c change) bool { return s[c.object.Kind] == nil })
	for i := range changes {
		if err := s[changes[i].object.Kind].upgrade(&changes[i].record); err != nil {
			return nil, err
		}
	}
	return &commit{revision: revision, changes: changes, size: len(data) + changeOverhead*len(changes)}, nil
}
