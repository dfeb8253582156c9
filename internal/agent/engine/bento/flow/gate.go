package flow

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/warpstreamlabs/bento/public/bloblang"
	"github.com/warpstreamlabs/bento/public/service"

	"freehold.dev/freehold/internal/agent/streamstate"
)

// The names that [Gate.Register] defines.
const (
	// GateBuffer is the buffer. It has no fields.
	GateBuffer = "freehold_gate"
	// CheckpointProcessor is configured with an index into [Config.Checkpoints].
	CheckpointProcessor = "freehold_checkpoint"
	// IsolatingFunction is a Bloblang function for the check of each batch policy. It is true while
	// messages must be written one by one, to find those that make a batch fail.
	IsolatingFunction = "freehold_isolating"
	// InternalLabel is the prefix of the labels of components that users should not see.
	InternalLabel = "freehold_internal_"
)

// Config configures a Gate. At most one of Disk and Buffer is set.
type Config struct {
	StateDir    string
	Disk        *DiskConfig
	Buffer      *BufferConfig
	DeadLetters *DeadLetterConfig
	Checkpoints []Checkpoint
	// Batches means that an output combines messages, so one message can make others fail.
	Batches bool
}

// DiskConfig configures the disk buffer.
type DiskConfig struct {
	LimitBytes int64
	// Sync means that a message is flushed to the disk before it is acknowledged.
	Sync bool
}

// DeadLetterConfig configures dead letters.
type DeadLetterConfig struct {
	MaxRetries int
	LimitBytes int64
}

// Observer is what a Gate needs to know about the rest of the pipeline.
type Observer interface {
	// FailedStage names the component that has most likely caused err, which is not that of a write.
	FailedStage(err error) string
	// Disconnected reports whether an output cannot reach its server.
	Disconnected() bool
	// DeadLettered is told that the latest failures of stage were caused by a message that is now kept.
	DeadLettered(stage string)
	// ErrorText prepares the text of an error for storage.
	ErrorText(text string) string
}

// transaction is a batch and the function that acknowledges it to its source.
type transaction struct {
	batch service.MessageBatch
	ack   service.AckFunc
	// stored means that the batch is on disk, where it can stay for the next run.
	stored bool
}

// buffer takes batches from the input.
type buffer interface {
	write(service.MessageBatch, service.AckFunc) error
}

var errClosed = errors.New("the stream is shutting down")

// Gate is the Bento buffer through which all messages of a pipeline pass.
type Gate struct {
	config   Config
	observer Observer
	tracker  tracker
	faults   storageFaults
	// buffer is nil if messages go straight to the pipeline. disk is nil if the stream has never stored
	// any.
	buffer buffer
	disk   *diskQueue

	incoming chan transaction
	retries  chan transaction
	// waiting counts the failed batches that wait for their next attempt. resumed is signaled when it
	// goes down.
	waiting atomic.Int64
	resumed chan struct{}
	// suspects counts the messages that are being retried to find out whether they are bad.
	suspects atomic.Int64

	// unfinished counts the sources that may yield more, and the transactions that they have yielded.
	unfinished sync.WaitGroup
	inputEnded chan struct{}
	endInput   func()
	// reading ends with Pause or Close, and open with Close.
	reading, open context.Context
	pause, close  context.CancelFunc
	workers       sync.WaitGroup
}

// handoffCapacity is how many batches an input can be ahead of the processors. Without any slack, the
// gate would cost two more goroutine switches for each batch.
const handoffCapacity = 4

// NewGate returns a gate. Call [Gate.Open] before the stream runs, and [Gate.Close] afterward.
func NewGate(config Config, observer Observer) *Gate {
	g := &Gate{
		config: config, observer: observer, incoming: make(chan transaction, handoffCapacity), retries: make(chan transaction),
		resumed: make(chan struct{}, 1), inputEnded: make(chan struct{}),
	}
	g.tracker.summarize = config.DeadLetters != nil
	g.open, g.close = context.WithCancel(context.Background())
	g.reading, g.pause = context.WithCancel(g.open)
	g.endInput = sync.OnceFunc(func() {
		close(g.inputEnded)
		go func() {
			g.unfinished.Wait()
			close(g.incoming)
		}()
	})
	return g
}

// Register adds the gate and its checkpoints to env, and [IsolatingFunction] to functions.
func (g *Gate) Register(env *service.Environment, functions *bloblang.Environment) error {
	newGate := func(*service.ParsedConfig, *service.Resources) (service.BatchBuffer, error) { return g, nil }
	newCheckpoint := func(conf *service.ParsedConfig, _ *service.Resources) (service.BatchProcessor, error) {
		i, err := conf.FieldInt()
		if err != nil || i < 0 || i >= len(g.config.Checkpoints) {
			return nil, errors.New(CheckpointProcessor + " is for internal use")
		}
		return &checkpoint{Checkpoint: g.config.Checkpoints[i], gate: g}, nil
	}
	isolating := func(*bloblang.ParsedParams) (bloblang.Function, error) {
		return func() (any, error) { return g.suspects.Load() > 0, nil }, nil
	}
	return errors.Join(
		env.RegisterBatchBuffer(GateBuffer, service.NewConfigSpec(), newGate),
		env.RegisterBatchProcessor(CheckpointProcessor, service.NewConfigSpec().Field(service.NewIntField("")), newCheckpoint),
		functions.RegisterFunctionV2(IsolatingFunction, bloblang.NewPluginSpec(), isolating))
}

// Open opens the stream's buffer, and any other in which an earlier version has left messages. It must
// return before other methods are called.
func (g *Gate) Open(env *service.Environment, build StreamBuilder) error {
	c := g.config
	needsStore := g.Durable() || c.DeadLetters != nil
	if needsStore && c.StateDir == "" {
		return errors.New("the stream has no state directory")
	}
	if needsStore || (c.StateDir != "" && streamstate.Exists(c.StateDir)) {
		disk, err := openDiskQueue(g)
		if err != nil {
			return &StorageError{err}
		}
		g.disk = disk
		if err := g.adoptExternalBuffers(env, build); err != nil {
			return &StorageError{err}
		}
	}
	switch {
	case c.Disk != nil:
		g.buffer = g.disk
	case c.Buffer != nil:
		b, err := startBentoBuffer(g, *c.Buffer, g.inputEnded, env, build)
		if err != nil && g.Durable() {
			return &StorageError{fmt.Errorf("open buffer %s: %w", c.Buffer.File.Path, err)}
		}
		if err != nil {
			return fmt.Errorf("start the buffer: %w", err)
		}
		g.buffer = b
	}
	return nil
}

// StorageError is a failure to open a file of the stream. Unlike an error in the config, it may pass.
type StorageError struct{ error }

func (e *StorageError) Unwrap() error { return e.error }

// Durable reports whether the input's messages go to a disk before they are processed.
func (g *Gate) Durable() bool {
	return g.config.Disk != nil || (g.config.Buffer != nil && g.config.Buffer.File.Path != "")
}

// WriteBatch implements service.BatchBuffer. It ignores the context, which ends as soon as the stream
// begins to drain.
func (g *Gate) WriteBatch(_ context.Context, batch service.MessageBatch, ack service.AckFunc) error {
	if g.buffer != nil {
		return g.buffer.write(batch, ack)
	}
	return g.submit(g.open, transaction{batch: batch, ack: ack})
}

// submit queues t for the pipeline, unless ctx ends first.
func (g *Gate) submit(ctx context.Context, t transaction) error {
	g.unfinished.Add(1)
	select {
	case g.incoming <- t:
		return nil
	case <-ctx.Done():
		g.unfinished.Done()
		return errClosed
	}
}

// source runs a function that submits transactions. The stream does not end before it returns.
func (g *Gate) source(f func()) {
	g.unfinished.Add(1)
	g.workers.Go(func() {
		defer g.unfinished.Done()
		f()
	})
}

// ReadBatch implements service.BatchBuffer.
func (g *Gate) ReadBatch(ctx context.Context) (service.MessageBatch, service.AckFunc, error) {
	for {
		incoming, resumed := g.incoming, chan struct{}(nil)
		if g.waiting.Load() >= maxWaiting {
			incoming, resumed = nil, g.resumed
		}
		select {
		case t, open := <-incoming:
			if !open {
				return nil, nil, service.ErrEndOfBuffer
			}
			if t.stored && g.reading.Err() != nil {
				g.unfinished.Done() // it stays on disk
				continue
			}
			t = g.admit(t)
			return t.batch, t.ack, nil
		case t := <-g.retries:
			return t.batch, t.ack, nil
		case <-resumed:
		case <-ctx.Done():
			return nil, nil, ctx.Err()
		}
	}
}

// admit begins to track t, and returns the transaction for its first pass through the pipeline.
func (g *Gate) admit(t transaction) transaction {
	f := g.tracker.begin(len(t.batch))
	batch := t.batch
	if g.retriesFailures(t) {
		batch = batch.Copy()
	}
	tickets := issueTickets(batch, ticket{flight: f})
	return transaction{batch: batch, ack: func(ctx context.Context, ackErr error) error {
		defer g.unfinished.Done()
		defer g.tracker.end(f)
		if ackErr == nil && g.tracker.finishIfDelivered(f, tickets) {
			return t.ack(ctx, nil)
		}
		return g.settle(ctx, t, f, g.outcomes(tickets, ackErr), ackErr)
	}}
}

// retriesFailures reports whether the gate, rather than the source, repeats the failed messages of t.
func (g *Gate) retriesFailures(t transaction) bool { return t.stored || g.config.DeadLetters != nil }

// settle acknowledges t after a first pass that ended with ackErr, and after any retries.
func (g *Gate) settle(ctx context.Context, t transaction, f *flight, outcomes []outcome, ackErr error) error {
	if !g.retriesFailures(t) {
		g.tracker.finish(f, outcomes...)
		return t.ack(ctx, ackErr)
	}
	retryCtx := ctx
	if t.stored {
		retryCtx = g.reading
	}
	r := redelivery{gate: g, flight: f, batch: t.batch, attempts: 1}
	if !r.complete(retryCtx, outcomes) {
		return nil // without an acknowledgment, the source keeps the batch
	}
	return t.ack(ctx, nil)
}

// issueTickets gives each message of batch a copy of blank, in place.
func issueTickets(batch service.MessageBatch, blank ticket) []ticket {
	tickets := make([]ticket, len(batch))
	for i, m := range batch {
		tickets[i] = blank
		batch[i] = withTicket(m, &tickets[i])
	}
	return tickets
}

func (g *Gate) outcomes(tickets []ticket, ackErr error) []outcome {
	outcomes := g.tracker.outcomes(tickets, ackErr)
	for i, o := range outcomes {
		if o.err != nil && o.stage == "" {
			outcomes[i].stage = g.observer.FailedStage(o.err)
		}
	}
	return outcomes
}

// EndOfInput implements service.BatchBuffer.
func (g *Gate) EndOfInput() { g.endInput() }

// InputEnded is closed once the inputs have closed, which they do after their last acknowledgment.
func (g *Gate) InputEnded() <-chan struct{} { return g.inputEnded }

// Pause leaves the messages that are on disk to the next run. The inputs can still add to them.
func (g *Gate) Pause() { g.pause() }

// Blocked reports whether the buffer cannot take messages, because it is full or its writes fail.
func (g *Gate) Blocked() bool { return g.Status().Full || g.faults.has(writingBuffer) }

// AwaitIdle waits until no message is in flight, and reports whether that happened within timeout.
func (g *Gate) AwaitIdle(timeout time.Duration) bool {
	ctx, cancel := context.WithTimeout(g.open, timeout)
	defer cancel()
	for g.tracker.totals().InFlight > 0 {
		if !sleep(ctx, 5*time.Millisecond) {
			return false
		}
	}
	return true
}

// Close implements service.BatchBuffer. It records the latest deliveries on disk, and may be called
// more than once.
func (g *Gate) Close(context.Context) error {
	g.close()
	g.workers.Wait()
	if g.disk == nil {
		return nil
	}
	return g.disk.close()
}

// NoteError records an uncaught error that Bento does not attach to a message.
func (g *Gate) NoteError(stage, cause string) {
	g.tracker.mu.Lock()
	defer g.tracker.mu.Unlock()
	g.tracker.uncaught = newRecentFault(stage, cause)
}

// NoteDropped records that the output is about to acknowledge a batch that it has discarded.
func (g *Gate) NoteDropped() {
	g.tracker.mu.Lock()
	defer g.tracker.mu.Unlock()
	g.tracker.droppedBatches++
}

// Status returns the current state. It does no I/O.
func (g *Gate) Status() Status {
	s := g.tracker.status()
	s.Storage = g.faults.first()
	if g.disk != nil {
		g.disk.describe(&s)
	}
	return s
}

// sleep waits for d, and reports whether ctx is still alive.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
