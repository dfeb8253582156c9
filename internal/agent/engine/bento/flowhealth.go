package bento

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"regexp"
	"slices"
	"strings"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/bento/flow"
)

// This file judges a pipeline by its messages. The gate knows their outcomes, and the components'
// counters tell where they are and what happened to them before the gate.

// overdueFactor times the stall timeout is how long one message may wait while others get through.
const overdueFactor = 15

// forgetLossAfter leaves time for an alert to fire, since a loss does not repeat as other errors do.
const forgetLossAfter = 15 * time.Minute

const deadLettersHint = "; set dead_letters to keep such messages and deliver the rest"

// activity tracks the batches that an input has sent or a processor has taken, until they are done.
type activity struct {
	batches int
	// since is when the latest batch was done or, if none was in progress after that, when the next began.
	since time.Time
	// received counts a processor's messages, and dropped those that it has not passed on.
	received, dropped int64
}

func (c *component) beginBatch(messages int64) {
	if c.activity.batches == 0 {
		c.activity.since = time.Now()
		c.countDropped()
	}
	c.activity.batches++
	c.activity.received += messages
}

func (c *component) countDropped() {
	c.activity.dropped = max(c.activity.dropped, c.activity.received-c.messages)
}

// Timing implements service.MetricsExporterTimer. Bento reports a latency whenever a batch is done.
func (c *component) Timing(int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.activity.batches = max(c.activity.batches-1, 0)
	if c.activity.batches > 0 {
		c.activity.since = time.Now()
	}
}

// progress is a snapshot of a component's activity.
type progress struct {
	description
	// busySince is zero if no batch is in progress.
	busySince, succeededAt time.Time
	dropped, errors        int64
}

func (c *component) progress() progress {
	c.mu.Lock()
	defer c.mu.Unlock()
	p := progress{description: c.description, succeededAt: c.succeededAt, errors: c.errors}
	if c.activity.batches == 0 {
		c.countDropped()
	} else if c.typ != "http_server" { // it reports no latency for a failed request
		p.busySince = c.activity.since
	}
	p.dropped = c.activity.dropped
	return p
}

var inputProcessor = regexp.MustCompile(`^input.*\.processors\.\d+$`)

// precedesGate reports whether the component is directly in an input's list of processors.
func (d description) precedesGate() bool {
	return inputProcessor.MatchString(d.path) && strings.Count(d.path, ".processors.") == 1
}

// addFlow adds the account of the messages to s, and chooses its problem. connector is the first
// fault of an input or output, or nil.
func (m *monitor) addFlow(s *status, connector *flow.Fault) {
	gate := m.gate.Status()
	s.Flow, s.Backlog = gate.Flow, gate.Backlog
	s.Flow.Received = max(s.Input-m.unrequested.Load(), m.received.Load())
	m.received.Store(s.Flow.Received)
	var components []progress
	for _, c := range m.sorted() {
		p := c.progress()
		components = append(components, p)
		if p.kind == kindInput && !p.busySince.IsZero() {
			s.Flow.OldestSeconds = max(s.Flow.OldestSeconds, time.Since(p.busySince).Seconds())
		}
		if p.precedesGate() && p.typ != "archive" {
			s.Flow.Filtered += p.dropped
		}
		if p.precedesGate() && m.instrumented.rejectsErrors {
			s.Flow.Failed += p.errors
		}
	}
	s.Flow.OldestSeconds = math.Round(s.Flow.OldestSeconds*1000) / 1000

	stalled := findStall(time.Now(), m.instrumented.stallTimeout, gate, components)
	lost := m.recentLoss()
	f := cmp.Or(gate.Storage, connector, gate.Failing, m.uncaughtError(), stalled, lost)
	if f == nil {
		return
	}
	code, message := f.Code, m.statusText(f.Stage+": "+f.Cause)
	refusedByOutput := f == connector && strings.Contains(f.Cause, "Failed to send message") && !flow.IsOutage(f.Cause)
	if m.instrumented.gate.DeadLetters == nil && f != lost && (refusedByOutput || code == hubv1.CodeMessagesFailing) {
		message += deadLettersHint
	}
	// A full buffer that keeps draining is ordinary backpressure.
	if gate.Full && code != hubv1.CodeMessagesFailing {
		code, message = hubv1.CodeBufferFull, "buffer (disk) is full, so the input is paused: "+message
	}
	s.Health.Problem = &hubv1.Failure{Class: hubv1.ClassTransient, Code: code, Message: message}
}

// loss means that messages disappeared before an input could read them.
type loss struct {
	flow.Fault
	at time.Time
}

func (m *monitor) noteLoss(stage, cause string) {
	m.lost.Store(&loss{Code: hubv1.CodeMessagesFailing, Stage: stage, Cause: cause, at: time.Now()})
}

// recentLoss returns nil if there has been no loss for forgetLossAfter.
func (m *monitor) recentLoss() *flow.Fault {
	if l := m.lost.Load(); l != nil && time.Since(l.at) < forgetLossAfter {
		return &l.Fault
	}
	return nil
}

// uncaughtError returns the latest error of a processor, if it is recent and nothing in the config could
// have caught it. That covers the messages that never reach a checkpoint.
func (m *monitor) uncaughtError() *flow.Fault {
	c := m.failedProcessor.Load()
	if c == nil || m.instrumented.catchesErrors || m.instrumented.gate.DeadLetters != nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.lastErrorAt) >= forgetAfter {
		return nil
	}
	return &flow.Fault{Code: hubv1.CodeMessagesFailing, Stage: c.name(), Cause: "messages fail: " + c.lastError}
}

// findStall returns the stage at which messages are stuck, or nil. They are stuck if some have waited
// for timeout and none has got through in that time, or if one has waited much longer. components must be
// sorted by path.
func findStall(now time.Time, timeout time.Duration, gate flow.Status, components []progress) *flow.Fault {
	waited := func(since time.Time, d time.Duration) bool { return !since.IsZero() && now.Sub(since) > d }
	moving := now.Sub(gate.FinishedAt) <= timeout
	var input, processor string
	for _, c := range components {
		switch {
		case c.kind == kindOutput:
			moving = moving || now.Sub(c.succeededAt) <= timeout
		case c.kind == kindInput && waited(c.busySince, timeout):
			input = c.name()
		case c.kind == kindProcessor && waited(c.busySince, timeout/2):
			processor = c.name() // the last one is the innermost
		}
	}
	stall := func(stage, cause string) *flow.Fault {
		return &flow.Fault{Code: hubv1.CodeStalled, Stage: stage, Cause: cause + "; if that is expected, raise " + stallTimeoutField}
	}
	stuck := fmt.Sprintf("messages are waiting, and none has got through for %s", timeout)
	const batchHint = ", perhaps because a batch has no period"
	switch {
	case waited(gate.WaitingSince, overdueFactor*timeout) && moving:
		return stall(cmp.Or(gate.WaitingAt, processor, "pipeline"), fmt.Sprintf("a message has waited for over %s", overdueFactor*timeout))
	case moving:
		return nil
	case waited(gate.WaitingSince, timeout) && gate.WaitingAt != "":
		return stall(gate.WaitingAt, stuck+batchHint)
	case waited(gate.WaitingSince, timeout):
		return stall(cmp.Or(processor, kindOutput), stuck)
	case !gate.WaitingSince.IsZero():
		return nil
	}
	for _, c := range components {
		// A branch or workflow that fails early never reports the end of its batch, but its children do.
		reliable := c.typ != "branch" && c.typ != "workflow"
		if c.kind == kindProcessor && reliable && waited(c.busySince, timeout) {
			return stall(processor, stuck)
		}
	}
	if input != "" {
		return stall(input, stuck+batchHint)
	}
	return nil
}

// noteLog passes on to the gate what Bento reports only in its log.
func (m *monitor) noteLog(path string, level slog.Level, message string) {
	switch {
	case level < slog.LevelWarn:
	case path == kindOutput && strings.HasPrefix(message, "Message dropped due to"):
		m.gate.NoteDropped()
	case strings.HasPrefix(path, kindOutput) && !strings.Contains(path, "processors") && strings.HasPrefix(message, "Failed to test case "):
		m.gate.NoteError(m.topology.originalPath(path)+" (switch)", m.summarize(message))
	case level >= slog.LevelError && (path == "buffer" || strings.Contains(message, "the batch has been dropped")):
		m.gate.NoteError(path, m.summarize(message))
	}
}

// FailedStage implements [flow.Observer]. Only some errors name their processor.
func (m *monitor) FailedStage(err error) string {
	var source interface {
		Path() string
		Label() string
	}
	var c *component
	if errors.As(err, &source) {
		c = m.find(source.Path(), source.Label())
	}
	c = cmp.Or(c, m.failedProcessor.Load())
	if c == nil {
		return kindOutput
	}
	return c.name()
}

// Disconnected implements [flow.Observer].
func (m *monitor) Disconnected() bool {
	return slices.ContainsFunc(m.sorted(), func(c *component) bool {
		_, f := c.health()
		return c.kind == kindOutput && f.code == hubv1.CodeDisconnected && !f.handled
	})
}

// DeadLettered implements [flow.Observer].
func (m *monitor) DeadLettered(stage string) {
	for _, c := range m.sorted() {
		if c.name() == stage {
			c.mu.Lock()
			c.failures, c.held = 0, fault{}
			c.mu.Unlock()
		}
	}
}

// ErrorText implements [flow.Observer].
func (m *monitor) ErrorText(text string) string { return errorText(m.redact, text) }

// hidesContent reports whether the status and the log must not reveal messages. Every user can read
// those two, but not the dead letters, which have the full errors.
func (m *monitor) hidesContent() bool { return m.instrumented.gate.DeadLetters != nil }

// mayQuoteMessage reports whether a log entry of the component at path can be about a message that has
// entered the stream.
func mayQuoteMessage(path string, level slog.Level, entry string) bool {
	fromInput := strings.HasPrefix(path, kindInput) && !strings.Contains(path, ".processors.")
	connecting := strings.HasPrefix(entry, "Failed to connect to ") || strings.HasPrefix(entry, "Failed to execute init_")
	return path != "" && level != slog.LevelInfo && !fromInput && !connecting
}

// summarize prepares an error that is about a message for the status.
func (m *monitor) summarize(text string) string {
	if !m.hidesContent() {
		return text
	}
	return flow.Summarize(text)
}

// withoutContent removes what any other error quotes.
func (m *monitor) withoutContent(text string) string {
	if !m.hidesContent() {
		return text
	}
	return flow.WithoutValues(m.redact(text)) // part of a secret would no longer be recognized
}

// statusText prepares the text of an error for the status.
func (m *monitor) statusText(text string) string { return m.ErrorText(m.withoutContent(text)) }
