package postgres

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

// errConcurrentRollback means that another connection found a rollback while the head was being read,
// so the result may be from before or after it.
var errConcurrentRollback = fmt.Errorf("%w: it has just lost commits", store.ErrUnavailable)

// commitID identifies a commit, whether or not it changed an object. Table metadata has the number of
// each writer's last commit, and in the row "writer" the ID of the last writer.
type commitID struct {
	// writer is the random ID of the handle that made the commit. A handle changes its ID whenever one of
	// its commits may be missing, so later commits cannot hide a loss.
	writer int64
	// number counts the commits of all writers, from 1.
	number int64
}

// rowName returns the name of the writer's row in table metadata.
func (id commitID) rowName() string { return "commits/" + strconv.FormatInt(id.writer, 10) }

// history is what a handle has seen of the database, on any of its connections.
type history struct {
	mu sync.Mutex
	// writer is this handle's current ID, or 0 if it needs a new one.
	writer int64
	// newest is zero until the head has been read.
	newest    commitID
	rollbacks int64
	// rolledBackTo is the origin of the epoch that the database was in at the last rollback. That epoch must
	// end even if the database has not moved, as after a memory snapshot of PostgreSQL was resumed.
	rolledBackTo int64
}

func (h *history) retireWriter() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.writer = 0
}

func (h *history) load() (newest commitID, rollbacks int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.newest, h.rollbacks
}

// recordCommit records a commit of this handle, which began at the given count of rollbacks.
func (h *history) recordCommit(id commitID, rollbacks int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if rollbacks == h.rollbacks && id.number > h.newest.number {
		h.newest = id
	}
}

// headSQL reads the head, the latest commit, and the writer's row whose name is the parameter.
const headSQL = `
	SELECT version, revision, time, layout, last_object, last_entry,
		current_setting('default_transaction_read_only')::bool::int::bigint,
		(` + movedSQL + `)::int::bigint,
		coalesce(writer.value, 0),
		coalesce((SELECT value FROM metadata WHERE name = convert_to('commits/' || writer.value, 'UTF8')), 0),
		coalesce((SELECT value FROM metadata WHERE name = ?), 0),
		coalesce((SELECT value FROM metadata WHERE name = 'origin'), 0)
	FROM freehold_head LEFT JOIN metadata AS writer ON writer.name = 'writer'`

// state is the result of [database.readHead].
type state struct {
	sqlstore.Head
	latest commitID
	// writer is the ID for this handle's next commit.
	writer int64
	// epochEnded is set if a new epoch must begin before the next commit.
	epochEnded bool
}

// readHead returns the head and sets c.lastID. If the database no longer has the newest commit that
// this handle has seen, it first counts a rollback and ends all watches. It fails if the server has
// become read-only: after a switchover, the old primary may keep running with stale data.
func (db *database) readHead(c *conn) (state, error) {
	h := &db.history
	seen, rollbacks := h.load()
	v, err := c.head(headSQL, seen.rowName())
	if err != nil {
		return state{}, err
	}
	revision, micros, layout := v[1], v[2], v[3]
	c.lastID = map[string]int64{"objects": v[4], "entries": v[5]}
	readOnly, moved := v[6] != 0, v[7] != 0
	latest := commitID{writer: v[8], number: v[9]}
	lost := v[10] < seen.number
	origin := v[11]
	if readOnly {
		return state{}, c.fail(errors.New("the server has become read-only"))
	}
	if moved {
		if err := c.checkRestored(); err != nil {
			return state{}, err
		}
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case h.rollbacks != rollbacks:
		return state{}, errConcurrentRollback
	case lost:
		db.logger.Warn("the database no longer has the last commit that this server saw; discarding cached state", "revision", revision)
		h.newest = latest
		h.rolledBackTo = origin
		h.writer = 0
		h.rollbacks++
		db.Rewind(sqlstore.Position{Revision: revision, Rollbacks: h.rollbacks})
	case latest.number > h.newest.number:
		h.newest = latest
	}
	if h.writer == 0 {
		h.writer = rand.Int64()
	}
	at := sqlstore.Position{Revision: revision, Rollbacks: h.rollbacks}
	return state{
		Position: at, Time: time.UnixMicro(micros).UTC(), Layout: layout,
		latest:     latest,
		writer:     h.writer,
		epochEnded: moved || origin == h.rolledBackTo,
	}, nil
}
