package bento

import (
	"cmp"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/bento/flow"
)

const (
	// stallAfter is how long a connection attempt or a write may take before it is a problem.
	stallAfter = 10 * time.Second
	// settleAfter is how long a problem is still reported after it ends, unless a message gets through.
	// An input must also fail for this long to be unhealthy, and a component must be idle for this
	// long to be probed.
	settleAfter = 2 * time.Second
	// forgetAfter is the time after which an error clears if there is no further activity.
	forgetAfter = 30 * time.Second
	// fallbackFailures is the number of consecutive failures at which an output with a fallback makes
	// the stream unhealthy. Fewer failures are probably bad messages, which the fallback handles.
	fallbackFailures = 3
	// loginFailures is the number of silent failures that show that a database refuses the login.
	// loginPause is the time between further attempts.
	loginFailures = 3
	loginPause    = time.Second
	// natsGivesUp is a little less than the time after which the NATS client stops reconnecting.
	natsGivesUp = 100 * time.Second
)

// component tracks the health of an input, processor or output. It is safe for concurrent use.
type component struct {
	description
	// hidesContent means that lastError must not reveal messages.
	hidesContent bool

	mu               sync.Mutex
	messages, errors int64
	lastError        string
	lastErrorAt      time.Time
	succeededAt      time.Time
	activity         activity
	// rawError is the full text of the latest error of an operation or a probe.
	rawError string

	// connectingSince is zero while Bento considers the component connected.
	connectingSince time.Time
	connectFailed   bool
	// silentFailures counts the writes of an SQL output that have failed during a reconnection, without a
	// log line. Bento treats a refused login as a lost connection, and discards the error.
	silentFailures int
	// networked means that the component is known to have a connection.
	networked bool
	// unreachable is the error of the latest probe.
	unreachable      string
	unreachableSince time.Time
	// closed means that an input has ended. readFailed means that its last read failed.
	closed, readFailed bool
	closedAt           time.Time

	// failures counts consecutive failed operations, the first of them at failingSince.
	failures     int
	failingSince time.Time
	failedAt     time.Time
	// failedBroker is the Kafka broker that failed last, or "" if the first of the consecutive
	// failures was not a broker failure.
	failedBroker string
	// gaveUpAt is when a write last ended in failure, after any retries of the client.
	gaveUpAt time.Time
	// writes counts the writes in progress. None has ended since writingSince.
	writes       int
	writingSince time.Time

	// held is the latest fault. It is reported until heldUntil, so that health does not flap.
	held      fault
	heldUntil time.Time
}

// fault is the reason why a component is unhealthy. The zero value means that it is healthy.
type fault struct {
	code, cause string
	// handled means that the config deals with the fault, through drop_on or fallback, so it does not
	// make the stream unhealthy.
	handled bool
}

// count records an increment of one of Bento's counters. counter is the name without the component's
// kind, such as "received" for input_received.
func (c *component) count(counter string, n int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch counter {
	case "received":
		c.beginBatch(n)
		if c.kind == kindInput {
			c.messages += n
			c.succeeded()
		}
	case "sent":
		c.messages += n
		if c.kind == kindOutput {
			c.succeeded()
		}
	case "error":
		c.errors += n
		if c.kind == kindOutput && strings.HasPrefix(c.typ, "sql") && !c.connectingSince.IsZero() {
			c.silentFailures++
		}
	case "connection_up":
		c.silentFailures = 0
		if c.connectFailed {
			c.failures, c.unreachable = 0, ""
		}
		c.connectingSince = time.Time{}
		c.connectFailed = false
		c.closed = false
		c.readFailed = false
	case "connection_lost":
		c.connectingSince = time.Now()
	case "connection_failed":
		c.errors += n
		c.connectFailed = true
		c.networked = true
		c.closed = false
	}
}

// reconnectsInVain reports whether an output keeps mistaking a refusal for a lost connection. SQL outputs
// do that with a refused login, and Redis outputs with every error.
func (c *component) reconnectsInVain() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	redisRefuses := strings.HasPrefix(c.typ, "redis") && !c.connectingSince.IsZero() && c.failures >= loginFailures
	return redisRefuses || c.silentFailures >= loginFailures
}

// buffers reports whether the component's writes succeed while it is disconnected.
func (c *component) buffers() bool { return c.kind == kindOutput && c.typ == "nats" }

func (c *component) succeeded() {
	c.succeededAt = time.Now()
	c.failures = 0
	c.readFailed = false
	c.endWrite(c.succeededAt)
	if !c.buffers() {
		c.unreachable, c.held = "", fault{}
	}
}

func (c *component) endWrite(now time.Time) {
	c.writes = max(c.writes-1, 0)
	c.writingSince = now
}

// healthMessages are the prefixes of the messages below the error level that affect health.
var healthMessages = []string{"Attempting to write ", "Rejecting message: ", "Waiting for pending acks ", "Processor failed: "}

// log records one of the component's log messages. Bento reports the text of an error, the start of
// a write and the end of an input in no other way.
func (c *component) log(level slog.Level, message string) {
	has := func(prefix string) bool { return strings.HasPrefix(message, prefix) }
	if level < slog.LevelError && !slices.ContainsFunc(healthMessages, has) {
		return
	}
	now := time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case has("Attempting to write "):
		c.writes++
		if c.writes == 1 {
			c.writingSince = now
		}
		return
	case has("Waiting for pending acks "):
		c.closed, c.closedAt = true, now
		return
	case has("Rejecting message: "):
		c.endWrite(now)
	case has("Failed to send message to "):
		c.endWrite(now)
		c.failed(now)
		c.gaveUpAt = now
		c.silentFailures = 0
	case has("Failed to read message: "):
		c.errors++
		c.readFailed = true
		c.failed(now)
	case has("Failed to connect to "), strings.HasSuffix(c.typ, "_server"):
		// Keep the error's text, but do not count a failed operation.
	case c.kind == kindInput, c.writes > 0:
		c.failed(now) // the client retries or reconnects
	}
	c.setError(strings.TrimSpace(message), now)
	if c.hidesContent && mayQuoteMessage(c.path, level, message) {
		c.lastError = flow.Summarize(c.rawError)
	}
}

func (c *component) setError(text string, now time.Time) {
	c.rawError, c.lastError = text, text
	c.lastErrorAt = now
}

func (c *component) failed(now time.Time) {
	expired := c.kind == kindInput && now.Sub(c.failedAt) >= forgetAfter
	if c.failures == 0 || expired {
		c.failures = 0
		c.failingSince = now
		c.failedBroker = ""
	}
	c.failures++
	c.failedAt = now
}

// lostMessage reports whether an output lost a message of a finite job. inputEnd is when the last
// input ended. A write that fails after that is lost, because inputs such as file no longer resend.
// delivered is whether any output of the pipeline has accepted a message.
func (c *component) lostMessage(inputEnd time.Time, delivered bool) bool {
	h := c.handling
	if c.kind != kindOutput || c.gaveUpAt.IsZero() || h.fallback || h.drops(c.rawError) {
		return false
	}
	if !delivered {
		return true
	}
	failedAfterInputEnd := !inputEnd.IsZero() && !c.gaveUpAt.Before(inputEnd)
	retrySucceeded := h.retried && c.failures == 0
	return failedAfterInputEnd && !retrySucceeded
}

func (d description) probeable() bool { return len(d.target.addresses) > 0 || d.login != nil }

// needsProbe reports whether to probe the component's server. That is unnecessary while messages
// reach it.
func (c *component) needsProbe() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !c.closed && (c.buffers() || time.Since(c.succeededAt) >= settleAfter)
}

// probed records the result of a probe.
func (c *component) probed(err error) {
	if !c.needsProbe() {
		return // a message got through in the meantime
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil {
		if c.unreachable != "" {
			c.unreachable, c.failures = "", 0 // the outage explains the failures
		}
		return
	}
	if c.unreachable == "" {
		c.unreachableSince = time.Now()
	}
	c.unreachable = err.Error()
	if !c.connectFailed {
		c.errors++
		c.setError(c.unreachable, time.Now())
	}
}

// abandoned returns a failure if the outage has lasted so long that only a new process recovers from
// it. Some NATS inputs wait forever, without an error, once their client has stopped reconnecting.
func (c *component) abandoned() *hubv1.Failure {
	c.mu.Lock()
	defer c.mu.Unlock()
	natsInput := c.kind == kindInput && strings.HasPrefix(c.typ, "nats")
	appearsConnected := c.connectingSince.IsZero() && !c.closed
	longOutage := c.unreachable != "" && time.Since(c.unreachableSince) >= natsGivesUp
	if !natsInput || !appearsConnected || !longOutage {
		return nil
	}
	return &hubv1.Failure{Class: hubv1.ClassTransient, Code: hubv1.CodeDisconnected, Message: c.name() + ": " + c.unreachable}
}

// diagnose returns the component's current fault. One that blocks messages takes precedence over one
// that fails them, because drop_on handles the two separately.
func (c *component) diagnose(now time.Time) fault {
	const disconnected, failing = hubv1.CodeDisconnected, hubv1.CodeComponentFailing
	failed := c.failures > 0 && now.Sub(c.failedAt) < forgetAfter
	stalled := c.writes > 0 && c.stallAfter > 0 && now.Sub(c.writingSince) > c.stallAfter
	h := c.handling
	switch {
	case c.closed:
		return fault{}
	case c.connectFailed:
		return fault{code: disconnected, cause: c.lastError, handled: h.dropBlocked}
	case c.unreachable != "":
		dropsBlocked := h.dropBlocked && !failed
		dropsFailed := h.drops(c.rawError) && !stalled
		return fault{code: disconnected, cause: c.unreachable, handled: dropsBlocked || dropsFailed}
	case c.silentFailures >= loginFailures:
		const cause = "the database refuses the login or closes each connection; check the user and password in dsn"
		return fault{code: disconnected, cause: cause, handled: h.dropBlocked}
	case stalled && failed:
		return fault{code: failing, cause: c.lastError, handled: h.dropBlocked}
	case stalled:
		return fault{code: failing, cause: fmt.Sprintf("no write has completed for %s", c.stallAfter), handled: h.dropBlocked}
	case !c.connectingSince.IsZero() && now.Sub(c.connectingSince) > stallAfter:
		return fault{code: disconnected, cause: fmt.Sprintf("still connecting after %s", stallAfter), handled: h.dropBlocked}
	case !failed || (c.kind == kindInput && c.failedAt.Sub(c.failingSince) < settleAfter):
		return fault{}
	}
	fallbackHandles := h.fallback && c.failures < fallbackFailures
	return fault{code: failing, cause: c.lastError, handled: h.drops(c.rawError) || fallbackHandles}
}

// health returns the component's health and its fault. Neither is redacted or limited in length.
func (c *component) health() (hubv1.ComponentHealth, fault) {
	now := time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	if f := c.diagnose(now); f.code != "" {
		c.held, c.heldUntil = f, now.Add(settleAfter)
		if f.cause != c.lastError && f.cause != c.unreachable {
			c.lastError, c.lastErrorAt = f.cause, now // a stall, which Bento does not log
		}
	} else if c.closed || now.After(c.heldUntil) {
		c.held = fault{}
	}
	h := hubv1.ComponentHealth{
		Path: c.path, Label: c.label, Kind: c.kind, Type: c.typ, Healthy: c.held.code == "",
		Messages: c.messages, Errors: c.errors, LastError: c.lastError,
	}
	if h.LastError != "" {
		h.LastErrorAt = new(c.lastErrorAt.UTC())
	}
	if !c.closed && (c.networked || c.probeable()) {
		h.Connected = new(c.connectingSince.IsZero() && c.held.code != hubv1.CodeDisconnected)
	}
	return h, c.held
}

// name identifies the component in messages, as in "output.fallback.0 (kafka, label main)".
func (d description) name() string {
	details := cmp.Or(d.typ, d.kind)
	if d.label != "" {
		details += ", label " + d.label
	}
	return d.path + " (" + details + ")"
}
