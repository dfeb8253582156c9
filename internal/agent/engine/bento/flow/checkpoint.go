package flow

import (
	"context"
	"slices"
	"time"

	"github.com/warpstreamlabs/bento/public/service"
)

// Role is what follows a checkpoint.
type Role int

// Values of [Role].
const (
	// BeforeOutput precedes an output that delivers.
	BeforeOutput Role = iota
	// BeforeDrop precedes a drop output that serves as a filter.
	BeforeDrop
	// BeforeFallbackDrop precedes a drop output that takes what another output has failed to write.
	BeforeFallbackDrop
	// BeforeReject precedes a reject output.
	BeforeReject
	// BeforeFilter precedes a processor that can drop a message along with its error.
	BeforeFilter
	// BeforeMerge precedes a processor that makes one message of a batch.
	BeforeMerge
	// BeforeBatch precedes an output's batch policy that has processors.
	BeforeBatch
	// BeforeRoute precedes an output to which the config can send messages because of their errors. It marks
	// those errors as caught, unlike any that the output's own processors add.
	BeforeRoute
	// BeforeEarlyMerge precedes a merge in front of the gate, where messages have no tickets yet. It gives
	// any error to the first message, from which the result takes its own.
	BeforeEarlyMerge
	// BeforeStorage precedes a buffer that would not store a message's error.
	BeforeStorage
	// BeforeBranch precedes one output of a broker that shares its messages among them. It copies them.
	BeforeBranch
)

// Checkpoint is a place in the pipeline at which messages are inspected.
type Checkpoint struct {
	Role Role
	// Output names the output that follows, if any.
	Output string
	// Catches means that the config deals with the messages that have an error here.
	Catches bool
}

// ticket records the pass of one message through the pipeline. The results of splitting or copying
// the message share it.
type ticket struct {
	flight *flight
	retry  bool
	// merged is set instead of the other fields in the ticket of a message that stands for several.
	merged []*ticket

	// writes is the number of outputs that are to deliver the message. output is the last it reached.
	writes   int
	output   string
	rejected bool
	// batchedFor is the last output whose batch policy the message has entered.
	batchedFor string
	// err is an uncaught error. diverted means that it kept the message from the output.
	err      error
	diverted bool
}

type ticketKey struct{}

// routedKey is the context key for the text of the error with which a message has passed [BeforeRoute].
type routedKey struct{}

func ticketOf(m *service.Message) *ticket {
	t, _ := m.Context().Value(ticketKey{}).(*ticket)
	return t
}

func withTicket(m *service.Message, t *ticket) *service.Message {
	return m.WithContext(context.WithValue(m.Context(), ticketKey{}, t))
}

// stamp records that the message has reached c with the error err, which may be nil.
func (t *ticket) stamp(c Checkpoint, err error, diverted bool, now time.Time) {
	for _, source := range t.merged {
		source.stamp(c, err, diverted, now)
	}
	if t.flight == nil {
		return
	}
	if err != nil && !c.Catches {
		t.err = err
		t.diverted = t.diverted || diverted
	}
	if diverted || c.Output == "" {
		return
	}
	t.flight.output = c.Output
	if !t.retry {
		t.flight.movedAt = now
	}
	if c.Role == BeforeBatch {
		t.batchedFor = c.Output
		return
	}
	t.output = c.Output
	t.rejected = c.Role == BeforeReject
	switch {
	case c.Role == BeforeOutput && err == nil:
		t.writes++
	case c.Role == BeforeFallbackDrop:
		t.writes--
	}
}

// outcome returns what became of the message, given the error of its batch's acknowledgment. It sets
// the stage only if that is an output.
func (t *ticket) outcome(ackErr error) outcome {
	switch {
	case t.diverted:
		return outcome{verdict: processingFailed, err: t.err, partial: t.writes > 0 && ackErr == nil}
	case ackErr != nil && t.err != nil:
		return outcome{verdict: processingFailed, err: t.err}
	case ackErr != nil && t.rejected:
		return outcome{verdict: rejected, stage: t.output, err: ackErr}
	case ackErr != nil && t.output != "":
		return outcome{verdict: writeFailed, stage: t.output, err: ackErr}
	case ackErr != nil && t.batchedFor != "":
		return outcome{verdict: writeFailed, stage: t.batchedFor, err: ackErr}
	case ackErr != nil:
		return outcome{verdict: processingFailed, err: ackErr}
	case t.err != nil:
		return outcome{verdict: writtenWithError, err: t.err}
	case t.writes > 0:
		return outcome{verdict: delivered}
	}
	return outcome{verdict: filtered}
}

// outcomes returns the outcome for each ticket of a batch that was acknowledged with ackErr.
func (t *tracker) outcomes(tickets []ticket, ackErr error) []outcome {
	outcomes := make([]outcome, len(tickets))
	t.mu.Lock()
	defer t.mu.Unlock()
	var reached *ticket
	for i := range tickets {
		if tickets[i].output != "" {
			reached = &tickets[i]
		}
	}
	dropped := reached != nil && ackErr == nil && t.droppedBatches > 0
	if dropped {
		t.droppedBatches--
	}
	for i := range tickets {
		o := tickets[i].outcome(ackErr)
		vanished := tickets[i].output == "" && tickets[i].err == nil
		switch {
		case o.verdict == delivered && dropped:
			o.verdict = filtered
		case vanished && ackErr != nil && reached != nil:
			// The message was probably filtered, and fails only because its batch does.
			o = outcome{verdict: writeFailed, stage: reached.output, err: ackErr}
		case vanished && ackErr == nil && t.untracked > 0:
			t.untracked--
			o.verdict = delivered
		}
		o.reachedOutput = tickets[i].writes > 0 || (o.verdict == filtered && tickets[i].output != "")
		outcomes[i] = o
	}
	return outcomes
}

// checkpoint is the processor for a [Checkpoint].
type checkpoint struct {
	Checkpoint
	gate *Gate
}

// ProcessBatch implements service.BatchProcessor.
func (c *checkpoint) ProcessBatch(_ context.Context, batch service.MessageBatch) ([]service.MessageBatch, error) {
	switch c.Role {
	case BeforeEarlyMerge:
		if i := slices.IndexFunc(batch, func(m *service.Message) bool { return m.GetError() != nil }); i > 0 {
			batch[0].SetError(batch[i].GetError())
		}
	case BeforeStorage:
		for _, m := range batch {
			c.gate.saveError(m)
		}
	case BeforeRoute:
		for i, m := range batch {
			if err := m.GetError(); err != nil {
				batch[i] = m.WithContext(context.WithValue(m.Context(), routedKey{}, err.Error()))
			}
		}
	case BeforeBranch:
		batch = batch.Copy()
	default:
		batch = c.inspect(batch)
	}
	if len(batch) == 0 {
		return nil, nil
	}
	return []service.MessageBatch{batch}, nil
}

// inspect stamps the tickets. With dead letters, it also removes the messages that have an uncaught
// error, so that no output writes them.
func (c *checkpoint) inspect(batch service.MessageBatch) service.MessageBatch {
	tracker := &c.gate.tracker
	now := time.Now()
	kept := batch[:0]
	for _, m := range batch {
		t, err := ticketOf(m), m.GetError()
		here := *c
		if err != nil && m.Context().Value(routedKey{}) == err.Error() {
			here.Catches = true
		}
		diverted := err != nil && !here.Catches && c.gate.config.DeadLetters != nil
		if t == nil {
			here.inspectUntracked(m, diverted)
		} else {
			tracker.mu.Lock()
			t.stamp(here.Checkpoint, err, diverted, now)
			tracker.mu.Unlock()
		}
		if !diverted {
			kept = append(kept, m)
		}
	}
	if c.Role == BeforeMerge {
		shareTickets(kept)
	}
	return kept
}

// inspectUntracked handles a message that has no ticket. Its source is unknown, so it becomes a dead
// letter as it is, without retries.
func (c *checkpoint) inspectUntracked(m *service.Message, diverted bool) {
	g, err := c.gate, m.GetError()
	switch {
	case diverted:
		o := outcome{verdict: deadLettered, stage: g.observer.FailedStage(err), err: err}
		for g.deadLetter(m, o, 1) != nil {
			<-time.After(storageRetry) // returning would acknowledge the message
		}
		g.tracker.failAttempt(o)
	case err != nil && !c.Catches && c.Output != "" && c.Role != BeforeBatch:
		g.tracker.failAttempt(outcome{verdict: writtenWithError, stage: g.observer.FailedStage(err), err: err})
	case err == nil && c.Role == BeforeOutput:
		g.tracker.mu.Lock()
		g.tracker.untracked++
		g.tracker.mu.Unlock()
	}
}

// shareTickets makes each message of batch stand for all of them.
func shareTickets(batch service.MessageBatch) {
	shared := &ticket{}
	seen := map[*ticket]bool{nil: true}
	for _, m := range batch {
		if t := ticketOf(m); !seen[t] {
			seen[t] = true
			shared.merged = append(shared.merged, t)
		}
	}
	if len(shared.merged) == 0 {
		return
	}
	for i, m := range batch {
		batch[i] = withTicket(m, shared)
	}
}

func (*checkpoint) Close(context.Context) error { return nil }
