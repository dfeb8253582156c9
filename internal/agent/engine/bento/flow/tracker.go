package flow

import (
	"container/list"
	"slices"
	"sync"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

const (
	// forgetAfter is how long a failure is reported after it last occurred.
	forgetAfter = 30 * time.Second
	// minFailures is the number of failures that make a pattern.
	minFailures = 3
	// minRecurrence is how long writes must fail among successful ones to be a problem. The two also
	// alternate briefly when an outage begins or ends.
	minRecurrence = 5 * time.Second
)

// verdict is what became of a message in one pass through the pipeline.
type verdict int

const (
	delivered verdict = iota
	filtered
	// writtenWithError means that a message with an uncaught error was written or filtered anyway.
	writtenWithError
	// processingFailed means that an uncaught error kept the message from the output.
	processingFailed
	// writeFailed means that the output did not accept the message, or the batch that it was in.
	writeFailed
	// rejected means that the config sent the message to a reject output.
	rejected
	deadLettered
)

// outcome is a verdict and, for a failure, its cause.
type outcome struct {
	verdict verdict
	stage   string
	err     error
	// partial means that the message was split or copied, and only some of the results failed.
	partial bool
	// reachedOutput means that the processors have let the message through.
	reachedOutput bool
}

func (o outcome) needsRetry() bool {
	return o.verdict == processingFailed || o.verdict == writeFailed || o.verdict == rejected
}

// Fault is a reason why messages do not get through. Its texts are not redacted.
type Fault struct {
	// Code is one of the health codes of package hubv1.
	Code string
	// Stage names a component, such as "output (sql_insert)".
	Stage string
	Cause string
}

// recentFault is a fault and the time of its latest occurrence.
type recentFault struct {
	Fault
	at time.Time
}

func newRecentFault(stage, cause string) recentFault {
	return recentFault{Code: hubv1.CodeMessagesFailing, Stage: stage, Cause: cause, at: time.Now()}
}

func (f recentFault) current() bool { return time.Since(f.at) < forgetAfter }

// flight is a batch that has left the gate and is not finished. It spans all retries.
type flight struct {
	element *list.Element
	began   time.Time
	// movedAt is when one of its messages last reached an output in its first pass. output is the
	// latest output that one has reached.
	movedAt   time.Time
	output    string
	remaining int64
}

// tracker counts the outcomes of messages and decides whether their failures are a problem.
type tracker struct {
	// summarize means that faults must not reveal the content of messages.
	summarize bool

	// mu also guards all flights and tickets.
	mu     sync.Mutex
	counts hubv1.Flow
	// flights is ordered oldest first.
	flights    list.List
	finishedAt time.Time
	// untracked counts the messages that reached an output without a ticket, because a processor made
	// them from nothing. Each makes one message that seems filtered count as delivered.
	untracked int
	// droppedBatches counts the batches that drop_on has discarded and is about to acknowledge.
	droppedBatches int

	// uncaught is the latest processor error that the pipeline did not catch. corrupted is the latest
	// one whose message was written anyway.
	uncaught, corrupted recentFault
	latestWriteError    string
	inOutage            bool
	refusals            refusals
	setAside            setAside
}

// refusals recognizes an output that keeps refusing some messages while it accepts others. Its own
// health does not show that, since each success clears it.
type refusals struct {
	latest recentFault
	// delivered is the number of deliveries at the latest refusal.
	delivered int64
	// recurrences counts the refusals that followed a delivery, from first to last.
	recurrences int
	first, last time.Time
}

func (r *refusals) add(f recentFault, delivered int64) {
	if f.at.Sub(r.last) >= forgetAfter {
		r.recurrences, r.first = 0, f.at
	}
	if delivered != r.delivered {
		r.recurrences++
		r.last = f.at
	}
	r.latest, r.delivered = f, delivered
}

func (r *refusals) recurring() bool {
	return r.recurrences >= minFailures && r.last.Sub(r.first) >= minRecurrence && time.Since(r.last) < forgetAfter
}

// setAside recognizes that most messages are rejected or become dead letters. A few of those are what
// the config provides for.
type setAside struct {
	latest recentFault
	// excess goes up for each such message and down for each delivery, within maxExcess of zero.
	excess int
	// streak counts those since the latest delivery, the first of which was at streakBegan. A slow stream
	// would take long to outnumber its earlier deliveries.
	streak      int
	streakBegan time.Time
}

const maxExcess = 100

func (s *setAside) add(f recentFault) {
	if s.streak == 0 {
		s.streakBegan = f.at
	}
	s.streak++
	s.excess = min(s.excess+1, maxExcess)
	s.latest = f
}

func (s *setAside) dominates() bool {
	unbroken := s.streak >= minFailures && s.latest.at.Sub(s.streakBegan) >= minRecurrence
	return (unbroken || s.excess >= minFailures) && s.latest.current()
}

func (t *tracker) begin(messages int) *flight {
	now := time.Now()
	f := &flight{began: now, movedAt: now, remaining: int64(messages)}
	t.mu.Lock()
	defer t.mu.Unlock()
	f.element = t.flights.PushBack(f)
	t.counts.InFlight += f.remaining
	return f
}

func (t *tracker) end(f *flight) {
	now := time.Now()
	t.mu.Lock()
	defer t.mu.Unlock()
	t.flights.Remove(f.element)
	t.counts.InFlight -= f.remaining
	t.finishedAt = now
	if t.flights.Len() == 0 {
		t.untracked, t.droppedBatches = 0, 0
	}
}

// finish counts the final outcomes of messages of f.
func (t *tracker) finish(f *flight, outcomes ...outcome) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, o := range outcomes {
		f.remaining--
		t.counts.InFlight--
		t.count(o)
	}
}

// finishIfDelivered counts the messages of an acknowledged batch if all were delivered, and reports
// whether they were. It keeps the usual case free of allocations.
func (t *tracker) finishIfDelivered(f *flight, tickets []ticket) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.droppedBatches > 0 || slices.ContainsFunc(tickets, func(t ticket) bool { return t.writes <= 0 || t.err != nil }) {
		return false
	}
	t.counts.InFlight -= f.remaining
	f.remaining = 0
	t.countDelivered(len(tickets))
	return true
}

func (t *tracker) countDelivered(messages int) {
	t.counts.Delivered += int64(messages)
	t.setAside.excess = max(t.setAside.excess-messages, -maxExcess)
	t.setAside.streak = 0
}

// failAttempt counts the failures of messages that remain in flight.
func (t *tracker) failAttempt(outcomes ...outcome) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, o := range outcomes {
		t.count(o)
	}
}

func (t *tracker) count(o outcome) {
	if o.err == nil {
		if o.verdict == delivered {
			t.countDelivered(1)
		} else {
			t.counts.Filtered++
		}
		return
	}
	t.counts.Failed++
	cause := t.errorText(o.err)
	switch o.verdict {
	case writtenWithError:
		t.corrupted = newRecentFault(o.stage, "messages continue with an uncaught error: "+cause)
		t.uncaught = t.corrupted
	case processingFailed:
		// While Bento's retry strategy repeats one message, it rejects the others with this text.
		if cause == "retry" && t.uncaught.current() {
			t.uncaught.at = time.Now()
		} else {
			t.uncaught = newRecentFault(o.stage, "messages fail: "+cause)
		}
	case writeFailed:
		if cause != t.latestWriteError { // matching is slow, and a batch repeats its error
			t.latestWriteError, t.inOutage = cause, isUnavailable(o.err) || isInterrupted(o.err)
		}
		if !t.inOutage {
			t.refusals.add(newRecentFault(o.stage, "some messages keep failing: "+cause), t.counts.Delivered)
		}
	case rejected:
		t.setAside.add(newRecentFault(o.stage, "most messages are rejected: "+cause))
	case deadLettered:
		t.setAside.add(newRecentFault(o.stage, "most messages become dead letters: "+cause))
	}
}

func (t *tracker) errorText(err error) string {
	if t.summarize {
		return Summarize(err.Error())
	}
	return err.Error()
}

func (t *tracker) totals() hubv1.Flow {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.counts
}

// Status is the state of a [Gate].
type Status struct {
	// Flow lacks Received, and whatever happens to messages before the gate.
	Flow    hubv1.Flow
	Backlog hubv1.Backlog
	// Full means that the disk buffer is at its limit.
	Full bool
	// Storage is a fault of a buffer or of the dead letters, and Failing is one of the messages.
	Storage, Failing *Fault
	// Incomplete is why a job that ends now has not succeeded.
	Incomplete *Fault

	// FinishedAt is when a batch last finished.
	FinishedAt time.Time
	// WaitingSince is when the oldest batch in flight last moved. It is zero if there is none.
	WaitingSince time.Time
	// WaitingAt is the output that the oldest batch has reached, if any.
	WaitingAt string
}

func (t *tracker) status() Status {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := Status{Flow: t.counts, FinishedAt: t.finishedAt}
	if front := t.flights.Front(); front != nil {
		oldest := front.Value.(*flight)
		s.Flow.OldestSeconds = time.Since(oldest.began).Seconds()
		s.WaitingSince, s.WaitingAt = oldest.movedAt, oldest.output
	}
	switch {
	case t.uncaught.current():
		s.Failing = new(t.uncaught.Fault)
	case t.refusals.recurring():
		s.Failing = new(t.refusals.latest.Fault)
	case t.setAside.dominates():
		s.Failing = new(t.setAside.latest.Fault)
	}
	switch {
	case !t.corrupted.at.IsZero():
		s.Incomplete = new(t.corrupted.Fault)
	case t.counts.Delivered == 0 && t.setAside.excess >= minFailures:
		s.Incomplete = new(t.setAside.latest.Fault)
	}
	return s
}
