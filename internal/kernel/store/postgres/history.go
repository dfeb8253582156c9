package postgres

import (
	"errors"
	"fmt"
	"sync"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

// errConcurrentRollback means that another connection found a rollback while the head was being read,
// so the result may be from before or after it.
var errConcurrentRollback = fmt.Errorf("%w: it has just lost commits", store.ErrUnavailable)

// commitID identifies a commit. The revision is not enough, because a database that has lost commits
// issues their revisions again.
type commitID struct {
	revision int64
	// loggedAt is the time of the log entry in Unix microseconds, or 0 if there is no entry.
	loggedAt int64
}

// history is what a handle has seen of the database, on any of its connections.
type history struct {
	mu sync.Mutex
	// newest is zero until the head has been read.
	newest    commitID
	rollbacks int64
}

func (h *history) load() (newest commitID, rollbacks int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.newest, h.rollbacks
}

// recordCommit records that this handle has committed the revision of head.
func (h *history) recordCommit(head sqlstore.Head) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if head.Rollbacks == h.rollbacks && head.Revision > h.newest.revision {
		h.newest = commitID{head.Revision, head.Time.UnixMicro()}
	}
}

// headSQL reads the head, and the time of the log entry whose revision is the parameter.
const headSQL = `
	SELECT version, revision, time, layout, last_object, last_entry,
		current_setting('default_transaction_read_only')::bool::int::bigint,
		coalesce((SELECT value FROM metadata WHERE name = 'compacted'), 0),
		coalesce((SELECT log.time FROM log WHERE log.revision = head.revision), 0),
		coalesce((SELECT log.time FROM log WHERE log.revision = ?), 0)
	FROM freehold_head AS head`

// readHead returns the head and sets c.lastID. If the database no longer has the newest commit that
// this handle has seen, it first counts a rollback and ends all watches. It fails if the server has
// become read-only: after a switchover, the old primary may keep running with stale data.
func (db *database) readHead(c *conn) (sqlstore.Head, error) {
	h := &db.history
	seen, rollbacks := h.load()
	v, err := c.head(headSQL, seen.revision)
	if err != nil {
		return sqlstore.Head{}, err
	}
	revision, micros, layout := v[1], v[2], v[3]
	c.lastID = map[string]int64{"objects": v[4], "entries": v[5]}
	readOnly, compacted := v[6] != 0, v[7]
	latest, stored := commitID{revision, v[8]}, commitID{seen.revision, v[9]}
	if readOnly {
		return sqlstore.Head{}, c.fail(errors.New("the server has become read-only"))
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	wentBack := revision < seen.revision
	replaced := seen.revision > compacted && stored != seen
	// A restored backup has no log. That looks the same as having missed all of the retained log.
	unverifiable := compacted > h.newest.revision
	switch {
	case h.rollbacks != rollbacks:
		return sqlstore.Head{}, errConcurrentRollback
	case seen.revision == 0:
		h.newest = latest
	case wentBack, replaced, unverifiable:
		db.logger.Warn("the database no longer has the last commit that this server saw; discarding cached state",
			"seen", seen.revision, "revision", revision)
		h.newest = latest
		h.rollbacks++
		db.Rewind(sqlstore.Position{Revision: revision, Rollbacks: h.rollbacks})
	case revision > h.newest.revision:
		h.newest = latest
	}
	at := sqlstore.Position{Revision: revision, Rollbacks: h.rollbacks}
	return sqlstore.Head{Position: at, Time: time.UnixMicro(micros).UTC(), Layout: layout}, nil
}
