package events

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"

	"github.com/nats-io/nats.go"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

// bookmarkEvery is the number of unpublished revisions after which a BOOKMARK is published. It is
// far below the log's retention, so that a restart does not mistake those revisions for a gap.
const bookmarkEvery = 1000

// errStream means that the stream cannot be opened or parsed.
var errStream = errors.New("event stream is unusable")

// publisher copies the change log to a stream.
type publisher struct {
	store    store.Store
	queries  []store.Query
	kinds    map[string]Kind
	serverID string
	logger   *slog.Logger
	// checkBroker returns an error if the embedded server has failed. It is nil for a remote
	// cluster.
	checkBroker func() error

	// revision is the last revision processed. changes counts the published changes.
	revision atomic.Int64
	changes  atomic.Int64
}

// run publishes until an error occurs or ctx is done. It calls ready once the stream and watch are
// open.
func (p *publisher) run(ctx context.Context, nc *nats.Conn, ready func()) error {
	j, err := openJournal(ctx, nc, p.serverID)
	if err != nil {
		return fmt.Errorf("%w: %w", errStream, err)
	}
	j.checkBroker = p.checkBroker
	at, err := j.position(ctx)
	if err != nil {
		return fmt.Errorf("%w: %w", errStream, err)
	}
	c := session{publisher: p, journal: j, lastPublished: at.revision}
	w, err := c.watch(ctx, at)
	if err != nil {
		return fmt.Errorf("watch the change log: %w", err)
	}
	defer w.Close()
	ready()
	for {
		b, err := w.Next(ctx)
		if err != nil {
			return fmt.Errorf("watch the change log: %w", err)
		}
		last := b.Revision
		// Publish b and every batch that is already waiting, and then flush once.
		for more := true; more; b, more = w.Ready() {
			if err := c.publishBatch(ctx, b); err != nil {
				return err
			}
			last = b.Revision
		}
		if err := j.flush(ctx); err != nil {
			return err
		}
		p.revision.Store(last)
	}
}

// session is the state of one call to publisher.run.
type session struct {
	*publisher
	journal *journal
	// lastPublished is the revision of the stream's last message.
	lastPublished int64
	// skip counts the messages of the next revision that are already published.
	skip int
	// gap is set if a GAP message is due.
	gap bool
}

// watch watches the log from the end of the stream. If the log does not contain that position, it
// continues with a GAP and the available changes.
func (c *session) watch(ctx context.Context, at position) (store.Watcher, error) {
	var current int64
	// Watch does not check a revision that is partly published, because it resumes before it.
	err := c.store.View(ctx, func(r store.Reader) error {
		current = r.Revision()
		_, err := r.Changes(at.revision, 0)
		return err
	})
	if errors.Is(err, store.ErrUnknownRevision) {
		c.logger.Warn("the store has lost published changes; resuming from the current revision", "stream", at.revision, "store", current)
		return c.skipTo(ctx, current)
	}
	if err != nil && !errors.Is(err, store.ErrCompacted) {
		return nil, err
	}
	since, skip := at.resume()
	w, err := c.store.Watch(ctx, since, c.queries...)
	if !errors.Is(err, store.ErrCompacted) {
		c.skip = skip
		return w, err
	}
	c.logger.Warn("unpublished changes were compacted; resuming from the oldest retained change", "stream", at.revision, "store", current)
	c.gap = true
	return c.store.Watch(ctx, store.Oldest, c.queries...)
}

// skipTo publishes a GAP up to revision, and watches the log from there.
func (c *session) skipTo(ctx context.Context, revision int64) (store.Watcher, error) {
	if err := c.journal.append(ctx, marker(meta.Gap, revision)); err != nil {
		return nil, fmt.Errorf("publish a gap: %w", err)
	}
	if err := c.journal.flush(ctx); err != nil {
		return nil, fmt.Errorf("confirm a gap: %w", err)
	}
	c.lastPublished = revision
	return c.store.Watch(ctx, revision, c.queries...)
}

func (c *session) publishBatch(ctx context.Context, b store.Batch) error {
	if c.gap {
		if err := c.journal.append(ctx, marker(meta.Gap, b.Revision-1)); err != nil {
			return err
		}
		c.gap = false
	}
	ms := messages(c.kinds, b)
	c.changes.Add(int64(len(ms)))
	if len(ms) == 0 {
		if b.Revision-c.lastPublished < bookmarkEvery {
			return nil
		}
		ms = []message{marker(meta.Bookmark, b.Revision)}
	}
	for _, m := range ms[min(c.skip, len(ms)):] {
		if err := c.journal.append(ctx, m); err != nil {
			return err
		}
	}
	c.lastPublished, c.skip = b.Revision, 0
	return nil
}
