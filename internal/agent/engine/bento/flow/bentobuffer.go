package flow

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/warpstreamlabs/bento/public/service"

	"freehold.dev/freehold/internal/agent/streamstate"
)

// BufferConfig describes one of Bento's own buffers.
type BufferConfig struct {
	// Type is the name of the buffer, such as sqlite.
	Type string
	// Sections holds the top-level fields of a Bento config for the buffer and the resources that it
	// needs, as the entries of a YAML flow mapping.
	Sections string
	// File is set for a buffer that keeps its messages in a file.
	File streamstate.ExternalBuffer
	// MaxBatchBytes is set for a buffer that would acknowledge a larger batch and then discard it.
	MaxBatchBytes int
}

// StreamBuilder builds a stream that shares the pipeline's log and metrics.
type StreamBuilder func(env *service.Environment, config string) (*service.Stream, error)

// lastAcksTimeout is how long a buffer that still holds messages gets to remove the delivered ones.
// Bento does not say when it has done so.
const lastAcksTimeout = 250 * time.Millisecond

// bentoBuffer puts one of Bento's buffers behind the gate. A stream has only one buffer and a plugin
// cannot contain one, so it runs in a stream of its own, whose input is the bentoBuffer.
type bentoBuffer struct {
	gate   *Gate
	config BufferConfig
	writes chan transaction
	// inputEnded is closed after the last write. drained ends once all messages are delivered after that.
	inputEnded <-chan struct{}
	drained    context.Context
}

func startBentoBuffer(g *Gate, config BufferConfig, inputEnded <-chan struct{}, env *service.Environment, build StreamBuilder) (*bentoBuffer, error) {
	running, ended := context.WithCancelCause(context.Background())
	b := &bentoBuffer{gate: g, config: config, writes: make(chan transaction), inputEnded: inputEnded, drained: running}
	stream, output, err := b.run(env.Clone(), build, config.Sections, ended)
	if err != nil {
		return nil, err
	}
	parent := g.open // a buffer in memory must be emptied before the stream stops
	if config.File.Path != "" {
		parent = g.reading
		g.workers.Go(func() { g.disk.watchExternal(running, config.File) })
	}
	g.source(func() {
		ctx, cancel := context.WithCancel(parent)
		defer cancel()
		defer context.AfterFunc(running, cancel)()
		b.deliver(ctx, output)
	})
	g.workers.Go(func() {
		<-g.open.Done()
		if sleep(running, lastAcksTimeout) {
			_ = stream.StopWithin(0) // fails, since the backlog stays
		}
	})
	return b, nil
}

// run starts the buffer's stream and returns its output. It calls ended when the stream has ended.
func (b *bentoBuffer) run(env *service.Environment, build StreamBuilder, sections string, ended context.CancelCauseFunc) (*service.Stream, *service.OwnedInput, error) {
	parsed := make(chan *service.ParsedConfig, 1)
	spec := service.NewConfigSpec().Field(service.NewInputField("results"))
	err := env.RegisterBatchInput("freehold_feed", spec, func(conf *service.ParsedConfig, _ *service.Resources) (service.BatchInput, error) {
		parsed <- conf
		return b, nil
	})
	if err != nil {
		return nil, nil, err
	}
	const config = `{
input: {label: %[1]sfeed, freehold_feed: {results: {label: %[1]sresults, inproc: results}}},
output: {label: %[1]soutput, inproc: results},
%[2]s}`
	stream, err := build(env, fmt.Sprintf(config, InternalLabel, sections))
	if err != nil {
		return nil, nil, err
	}
	go func() { ended(stream.Run(context.Background())) }()
	// An inproc input that starts before its output would wait a second to look for it again.
	for !stream.IsReady() && sleep(b.drained, time.Millisecond) {
		continue
	}
	if err := context.Cause(b.drained); err != nil && !errors.Is(err, context.Canceled) {
		return nil, nil, err
	}
	output, err := (<-parsed).FieldInput("results")
	return stream, output, err
}

func (b *bentoBuffer) deliver(ctx context.Context, output *service.OwnedInput) {
	defer output.Close(ctx)
	for {
		batch, ack, err := output.ReadBatch(ctx)
		for _, m := range batch {
			restoreError(m)
		}
		if err != nil || b.gate.submit(ctx, transaction{batch: batch, ack: ack, stored: b.config.File.Path != ""}) != nil {
			return
		}
	}
}

func (b *bentoBuffer) write(batch service.MessageBatch, ack service.AckFunc) error {
	for _, m := range batch {
		b.gate.saveError(m)
	}
	observedAck := func(ctx context.Context, err error) error {
		b.gate.faults.set(writingBuffer, "buffer ("+b.config.Type+")", err) // Bento neither logs nor counts these
		return ack(ctx, err)
	}
	if limit := b.config.MaxBatchBytes; limit > 0 && contentBytes(batch) > limit {
		return observedAck(b.gate.open, fmt.Errorf("a batch is larger than the limit of %d bytes", limit))
	}
	select {
	case b.writes <- transaction{batch: batch, ack: observedAck}:
		return nil
	case <-b.gate.open.Done():
		return errClosed
	}
}

func contentBytes(batch service.MessageBatch) (total int) {
	for _, m := range batch {
		content, _ := m.AsBytes() // never fails
		total += len(content)
	}
	return total
}

// Connect implements service.BatchInput.
func (*bentoBuffer) Connect(context.Context) error { return nil }

// ReadBatch implements service.BatchInput.
func (b *bentoBuffer) ReadBatch(ctx context.Context) (service.MessageBatch, service.AckFunc, error) {
	select {
	case t := <-b.writes:
		return t.batch, t.ack, nil
	case <-b.inputEnded:
		return nil, nil, service.ErrEndOfInput
	case <-ctx.Done():
		return nil, nil, ctx.Err()
	}
}

// Close implements service.BatchInput.
func (*bentoBuffer) Close(context.Context) error { return nil }

// adoptExternalBuffers records the file of the config's buffer, and delivers the messages in the files
// that earlier versions used.
func (g *Gate) adoptExternalBuffers(env *service.Environment, build StreamBuilder) error {
	var current streamstate.ExternalBuffer
	if g.config.Buffer != nil {
		current = g.config.Buffer.File
	}
	known, err := g.disk.store.ExternalBuffers()
	if err != nil {
		return err
	}
	if current.Path != "" && !slices.Contains(known, current) {
		if err := g.disk.store.RememberExternal(current); err != nil {
			return fmt.Errorf("record buffer %s: %w", current.Path, err)
		}
	}
	for _, file := range known {
		if file.Path == current.Path {
			continue
		}
		if err := g.drainExternal(file, current, env, build); err != nil {
			stranded := fmt.Errorf("an earlier version may have left messages in %s: %w; use that buffer until it is empty, or delete the file and restart the stream", file.Path, err)
			g.faults.set(drainingOldBuffer, "buffer", stranded)
			g.workers.Go(func() { g.disk.watchExternal(g.open, file) })
		}
	}
	return nil
}

// drainExternal starts to deliver the messages in file, and forgets the file once it is empty.
func (g *Gate) drainExternal(file, current streamstate.ExternalBuffer, env *service.Environment, build StreamBuilder) error {
	// If forgetting fails, the next run finds the file empty and tries again.
	forget := func() { _ = g.disk.store.ForgetExternal(file.Path) }
	depth, err := file.Depth()
	switch {
	case err != nil:
		return err
	case depth.Messages == 0 || sameFile(file.Path, current.Path):
		forget()
		return nil
	case file.Transformed:
		return errors.New("they need that version's post_processors")
	}
	noInput := make(chan struct{})
	defer close(noInput)
	config := BufferConfig{Type: "sqlite", Sections: fmt.Sprintf("buffer: {sqlite: {path: %q}}", file.Path), File: file}
	b, err := startBentoBuffer(g, config, noInput, env, build)
	if err != nil {
		return err
	}
	context.AfterFunc(b.drained, func() {
		if depth, err := file.Depth(); err == nil && depth.Messages == 0 {
			forget()
		}
	})
	return nil
}

func sameFile(a, b string) bool {
	infoA, errA := os.Stat(a)
	infoB, errB := os.Stat(b)
	return errA == nil && errB == nil && os.SameFile(infoA, infoB)
}

// watchExternal keeps the depth of file up to date until ctx ends or the gate closes.
func (q *diskQueue) watchExternal(ctx context.Context, file streamstate.ExternalBuffer) {
	for {
		last := ctx.Err() != nil || q.gate.open.Err() != nil
		if depth, err := file.Depth(); err == nil { // a busy writer can lock readers out
			q.mu.Lock()
			q.external[file.Path] = depth
			q.mu.Unlock()
		}
		if last {
			return
		}
		sleep(q.gate.open, pollPeriod)
	}
}
