package flow

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/warpstreamlabs/bento/public/service"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/streamstate"
)

const (
	diskStage = "buffer (disk)"
	// chunkBytes bounds one write and one read, and so the memory that the buffer needs.
	chunkBytes = 128 << 10
	// trimDelay is how long deliveries are collected before they are removed from the buffer. A crash
	// repeats those.
	trimDelay = 20 * time.Millisecond
	// pollPeriod is how often to look for the changes that the agent makes, such as a replay.
	pollPeriod = time.Second
)

// diskQueue connects a gate to the stream's store. It delivers whatever the store's buffer holds, even if
// the config has no disk buffer: replayed dead letters and the backlog of earlier versions are there too.
type diskQueue struct {
	gate  *Gate
	store *streamstate.Store
	close func() error
	// Each channel wakes one goroutine: the input, appendPending, deliver and trim.
	room, written, appended, delivered chan struct{}
	// refreshing keeps an older reading of the store from replacing a newer one. deadLetterMu makes the
	// check of the limit and the write one step.
	refreshing, deadLetterMu sync.Mutex

	mu sync.Mutex
	// pending and acks hold the batches for the next write. unstoredBytes also counts those of the write in
	// progress.
	pending       []streamstate.Batch
	acks          []service.AckFunc
	unstoredBytes int64
	deliveredIDs  []int64
	full          bool
	backlog       hubv1.Backlog
	oldest        time.Time
	// external holds the depth of Bento's sqlite buffers, by path.
	external map[string]hubv1.QueueDepth
}

func openDiskQueue(g *Gate) (*diskQueue, error) {
	store, err := streamstate.Open(g.config.StateDir)
	if err != nil {
		return nil, err
	}
	if g.config.Disk != nil && !g.config.Disk.Sync {
		if err := store.DisableSync(); err != nil {
			return nil, errors.Join(err, store.Close())
		}
	}
	q := &diskQueue{
		gate: g, store: store, external: map[string]hubv1.QueueDepth{},
		room: make(chan struct{}, 1), written: make(chan struct{}, 1), appended: make(chan struct{}, 1), delivered: make(chan struct{}, 1),
	}
	q.close = sync.OnceValue(func() error { return errors.Join(q.removeDelivered(), store.Close()) })
	q.refresh()
	g.workers.Go(q.appendPending)
	g.workers.Go(q.trim)
	g.source(q.deliver)
	return q, nil
}

// write waits for room and queues batch. It is acknowledged once it is on disk, together with the others
// that have arrived since the previous write began.
func (q *diskQueue) write(batch service.MessageBatch, ack service.AckFunc) error {
	messages := make([]streamstate.Message, len(batch))
	for i, m := range batch {
		messages[i] = q.gate.toStored(m)
	}
	encoded, err := streamstate.NewBatch(messages...)
	if err != nil {
		q.gate.NoteError(diskStage, err.Error())
		return err
	}
	for !q.enqueue(encoded, ack) {
		select {
		case <-q.room:
		case <-q.gate.open.Done():
			return errClosed
		}
	}
	signal(q.written)
	return nil
}

// enqueue adds b to the next write if there is room. An empty buffer takes a batch of any size.
func (q *diskQueue) enqueue(b streamstate.Batch, ack service.AckFunc) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	used := q.backlog.Buffer.Bytes + q.unstoredBytes
	q.full = used > 0 && used+b.Size() > q.gate.config.Disk.LimitBytes
	if q.full || q.unstoredBytes >= 2*chunkBytes {
		return false
	}
	q.pending = append(q.pending, b)
	q.acks = append(q.acks, ack)
	q.unstoredBytes += b.Size()
	return true
}

func (q *diskQueue) appendPending() {
	ctx := q.gate.open
	for {
		select {
		case <-q.written:
		case <-ctx.Done():
			return
		}
		q.mu.Lock()
		batches, acks, size := q.pending, q.acks, q.unstoredBytes
		q.pending, q.acks = nil, nil
		q.mu.Unlock()
		if len(batches) == 0 {
			continue
		}
		if !q.persist(writingBuffer, func() error { return q.store.Append(batches) }) {
			return
		}
		for _, ack := range acks {
			_ = ack(ctx, nil) // if the source misses it, it sends a duplicate
		}
		q.refresh()
		q.mu.Lock()
		q.unstoredBytes -= size
		q.mu.Unlock()
		signal(q.room)
		signal(q.appended)
	}
}

// persist repeats f until it succeeds, and reports its failures. It returns false if the gate closes.
func (q *diskQueue) persist(op operation, f func() error) bool {
	for {
		err := f()
		q.gate.faults.set(op, diskStage, err)
		if err == nil {
			return true
		}
		if !sleep(q.gate.open, storageRetry) {
			return false
		}
	}
}

// deliver submits the entries of the buffer in order, until there can be no more or the gate is paused.
func (q *diskQueue) deliver() {
	g := q.gate
	inputEnded := g.InputEnded()
	for position := int64(0); g.reading.Err() == nil; {
		q.mu.Lock()
		complete := inputEnded == nil && q.unstoredBytes == 0
		q.mu.Unlock()
		entries, err := q.store.Read(position, chunkBytes)
		g.faults.set(readingBuffer, diskStage, err)
		for _, e := range entries {
			if g.submit(g.reading, transaction{batch: fromStored(e.Messages), ack: q.acknowledge(e.ID), stored: true}) != nil {
				return
			}
			position = e.ID
		}
		if len(entries) > 0 {
			continue
		}
		if complete && err == nil {
			return
		}
		select {
		case <-inputEnded:
			inputEnded = nil
		case <-q.appended:
		case <-time.After(pollPeriod):
		case <-g.reading.Done():
		}
	}
}

// acknowledge returns the function that removes an entry. The gate never calls it with an error.
func (q *diskQueue) acknowledge(id int64) service.AckFunc {
	return func(context.Context, error) error {
		q.mu.Lock()
		q.deliveredIDs = append(q.deliveredIDs, id)
		q.mu.Unlock()
		signal(q.delivered)
		return nil
	}
}

// trim removes delivered entries, and keeps the depth up to date.
func (q *diskQueue) trim() {
	ctx := q.gate.open
	for sleep(ctx, trimDelay) {
		if !q.persist(trimmingBuffer, q.removeDelivered) {
			return
		}
		select {
		case <-q.delivered:
		case <-time.After(pollPeriod):
		case <-ctx.Done():
		}
	}
}

func (q *diskQueue) removeDelivered() error {
	q.mu.Lock()
	ids := q.deliveredIDs
	q.mu.Unlock()
	// Small transactions need little space, which matters on a disk that is nearly full.
	for chunk := range slices.Chunk(ids, 1024) {
		if err := q.store.Remove(chunk); err != nil {
			return err
		}
		q.mu.Lock()
		q.deliveredIDs = q.deliveredIDs[len(chunk):]
		q.mu.Unlock()
	}
	q.refresh()
	signal(q.room)
	return nil
}

// refresh reads the depth. If that fails it keeps the old figures, and deliver reports the fault.
func (q *diskQueue) refresh() {
	q.refreshing.Lock()
	defer q.refreshing.Unlock()
	backlog, backlogErr := q.store.Backlog()
	oldest, oldestErr := q.store.Oldest()
	if backlogErr == nil && oldestErr == nil {
		q.mu.Lock()
		q.backlog, q.oldest = backlog, oldest
		q.mu.Unlock()
	}
}

func (q *diskQueue) addDeadLetter(l streamstate.DeadLetter) error {
	q.deadLetterMu.Lock()
	defer q.deadLetterMu.Unlock()
	q.mu.Lock()
	used := q.backlog.DeadLetters.Bytes
	q.mu.Unlock()
	limit := q.gate.config.DeadLetters.LimitBytes
	if used >= limit {
		return fmt.Errorf("the limit of %s is reached: replay or purge the dead letters", humanize.IBytes(uint64(limit)))
	}
	defer q.refresh()
	return q.store.AddDeadLetter(l)
}

// describe adds the backlog to s.
func (q *diskQueue) describe(s *Status) {
	q.mu.Lock()
	defer q.mu.Unlock()
	s.Backlog, s.Full = q.backlog, q.full
	for _, depth := range q.external {
		s.Backlog.Buffer.Messages += depth.Messages
		s.Backlog.Buffer.Bytes += depth.Bytes
	}
	if !q.oldest.IsZero() {
		s.Flow.OldestSeconds = max(s.Flow.OldestSeconds, time.Since(q.oldest).Seconds())
	}
	if c := q.gate.config.Disk; c != nil {
		s.Backlog.Buffer.LimitBytes = c.LimitBytes
	}
	if c := q.gate.config.DeadLetters; c != nil {
		s.Backlog.DeadLetters.LimitBytes = c.LimitBytes
	}
}
