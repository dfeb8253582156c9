package flow

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/warpstreamlabs/bento/public/service"

	"freehold.dev/freehold/internal/agent/streamstate"
)

const (
	// maxWaiting is the number of failed batches at which the gate takes no new ones. It bounds the
	// memory that an outage needs.
	maxWaiting = 64
	minBackoff = 100 * time.Millisecond
	maxBackoff = 2 * time.Second
	// minSuspectBackoff applies if the message itself seems to be bad. Waiting then helps little, and holds
	// up a source that takes its acknowledgments in order, such as MQTT.
	minSuspectBackoff = 5 * time.Millisecond
)

var errVanished = errors.New("the message failed at the output, and the processors dropped it when it was retried")

// redelivery sends failed messages through the pipeline again until each is finished or a dead letter.
//
// During an outage, or without dead letters, it repeats the batch without limit. Otherwise it repeats each
// message alone, and only a failure of a message that was alone counts against it.
type redelivery struct {
	gate   *Gate
	flight *flight
	// batch holds the unfinished messages, as they were before the processors.
	batch service.MessageBatch
	// failures holds their latest outcomes. It is nil before the first pass is judged.
	failures []outcome
	// attempts counts the passes so far, and strikes those that count toward the retry limit.
	attempts, strikes int
	// suspect means that the redelivery, or the one that it was split from, is counted in gate.suspects.
	suspect bool
	// deliveredBefore is the stream's number of deliveries when the previous attempt failed.
	deliveredBefore int64
	// overtaken means that other messages have been delivered between two attempts.
	overtaken bool
}

// complete takes over after a pass with the given outcomes. It returns false if ctx ends first.
func (r *redelivery) complete(ctx context.Context, outcomes []outcome) bool {
	inherited := r.suspect
	defer func() {
		if r.suspect && !inherited {
			r.gate.suspects.Add(-1)
		}
	}()
	for {
		alone := len(r.batch) == 1 && (r.suspect || !r.gate.config.Batches)
		r.removeFinished(outcomes)
		failures := r.failures
		switch {
		case len(failures) == 0:
			return true
		case r.inOutage(failures[0]):
			if o := failures[0]; o.verdict == processingFailed {
				r.gate.NoteError(o.stage, r.gate.tracker.errorText(o.err)) // a processor has no health of its own
			}
		case r.gate.config.DeadLetters == nil:
			r.gate.tracker.failAttempt(failures...)
		case len(failures) > 1:
			return r.split(ctx)
		case r.strike(failures[0], alone):
			return r.giveUp(ctx, failures[0])
		}
		outcomes = r.attempt(ctx)
		if outcomes == nil {
			return false
		}
	}
}

// removeFinished counts the messages that need no retry, and removes them from the batch.
func (r *redelivery) removeFinished(outcomes []outcome) {
	var (
		unfinished service.MessageBatch
		failures   []outcome
	)
	for i, o := range outcomes {
		o.reachedOutput = o.reachedOutput || (r.failures != nil && r.failures[i].reachedOutput)
		if o.verdict == filtered && o.reachedOutput && !outcomes[i].reachedOutput {
			// The filter depends on the time, on a cache or on the rest of the batch.
			o.verdict, o.stage, o.err = processingFailed, "pipeline", errVanished
		}
		futile := errors.Is(o.err, errVanished) && r.gate.config.DeadLetters == nil
		if o.needsRetry() && !futile {
			unfinished = append(unfinished, r.batch[i])
			failures = append(failures, o)
		} else {
			r.gate.tracker.finish(r.flight, o)
		}
	}
	r.batch, r.failures = unfinished, failures
}

// inOutage reports whether the failure o would have happened to any message.
func (r *redelivery) inOutage(o outcome) bool {
	delivered := r.gate.tracker.totals().Delivered
	othersGetThrough := r.attempts > 1 && delivered > r.deliveredBefore
	r.deliveredBefore = delivered
	r.overtaken = r.overtaken || othersGetThrough
	text := o.err.Error()
	switch {
	case isUnavailable(o.err), o.verdict == writeFailed && r.gate.observer.Disconnected():
		return true
	case o.verdict == processingFailed && (text == "EOF" || text == "unexpected EOF"):
		return false // a parser found the message cut short
	}
	return isInterrupted(o.err) && !othersGetThrough
}

// strike records a failure of the only message, and reports whether it has run out of retries.
func (r *redelivery) strike(o outcome, alone bool) bool {
	r.becomeSuspect()
	if alone {
		r.strikes++
	}
	// Retrying a message that was partly delivered would duplicate those parts.
	return r.strikes > r.gate.config.DeadLetters.MaxRetries || o.partial
}

func (r *redelivery) becomeSuspect() {
	if !r.suspect {
		r.suspect = true
		r.gate.suspects.Add(1)
	}
}

// split completes each message separately.
func (r *redelivery) split(ctx context.Context) bool {
	r.becomeSuspect() // keeps the outputs from combining the messages again
	var (
		messages  sync.WaitGroup
		abandoned atomic.Bool
	)
	for i := range r.batch {
		messages.Go(func() {
			one := *r
			one.batch, one.failures = r.batch[i:i+1], r.failures[i:i+1]
			outcomes := one.attempt(ctx)
			if outcomes == nil || !one.complete(ctx, outcomes) {
				abandoned.Store(true)
			}
		})
	}
	messages.Wait()
	return !abandoned.Load()
}

// backoff returns the delay before the next attempt.
func (r *redelivery) backoff() time.Duration {
	delay := minBackoff
	if r.suspect && (r.overtaken || invalid.MatchString(r.failures[0].err.Error())) {
		delay = minSuspectBackoff
	}
	return min(delay<<min(r.attempts-1, 10), maxBackoff)
}

// attempt backs off and sends the batch through the pipeline. It returns nil if ctx ends before that.
func (r *redelivery) attempt(ctx context.Context) []outcome {
	g := r.gate
	batch := r.batch.Copy()
	tickets := issueTickets(batch, ticket{flight: r.flight, retry: true})
	result := make(chan error, 1)
	ack := func(_ context.Context, err error) error {
		result <- err
		return nil
	}
	sent := g.whileWaiting(func() bool {
		if !sleep(ctx, r.backoff()) {
			return false
		}
		select {
		case g.retries <- transaction{batch: batch, ack: ack}:
			return true
		case <-ctx.Done():
			return false
		}
	})
	if !sent {
		return nil
	}
	r.attempts++
	select {
	case err := <-result:
		return g.outcomes(tickets, err)
	case <-g.open.Done():
		return nil
	}
}

// giveUp makes the only message a dead letter. It waits for room if necessary.
func (r *redelivery) giveUp(ctx context.Context, o outcome) bool {
	g := r.gate
	o.verdict = deadLettered
	return g.whileWaiting(func() bool {
		for g.deadLetter(r.batch[0], o, r.attempts) != nil {
			if !sleep(ctx, storageRetry) {
				return false
			}
		}
		g.tracker.finish(r.flight, o)
		return true
	})
}

// whileWaiting calls f, and counts toward maxWaiting until it returns.
func (g *Gate) whileWaiting(f func() bool) bool {
	g.waiting.Add(1)
	defer signal(g.resumed)
	defer g.waiting.Add(-1)
	return f()
}

func (g *Gate) deadLetter(m *service.Message, o outcome, attempts int) error {
	err := g.disk.addDeadLetter(streamstate.DeadLetter{
		FailedAt: time.Now(), Stage: o.stage, Error: g.observer.ErrorText(o.err.Error()), Attempts: attempts, Message: g.toStored(m),
	})
	g.faults.set(storingDeadLetter, "dead_letters", err)
	if err == nil {
		g.observer.DeadLettered(o.stage)
	}
	return err
}
