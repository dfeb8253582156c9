package bento

import (
	"cmp"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

const (
	// stallAfter is how long a connection attempt or a write may take before it is a problem.
	stallAfter = 10 * time.Second
	// settleAfter is how long a problem must be gone before it clears, unless a message gets through.
	// It is also how long an input must fail, and how long a component must be silent to be probed.
	settleAfter = 2 * time.Second
	// forgetAfter is how long a failed operation counts if no other operation follows it.
	forgetAfter = 30 * time.Second
	// fallbackFailures is how many consecutive failures make a problem of an output that has a
	// fallback. Fewer are taken to be bad messages, which the fallback is there to handle.
	fallbackFailures = 3
	// natsGivesUp is a little less than the time after which the NATS client stops reconnecting.
	natsGivesUp = 100 * time.Second
)

// component tracks the health of an input, processor or output. It is safe for concurrent use.
type component struct {
	description

	mu               sync.Mutex
	messages, errors int64
	lastError        string
	lastErrorAt      time.Time
	succeededAt      time.Time

	// connectingSince is zero while Bento considers the component connected.
	connectingSince time.Time
	connectFailed   bool
	// networked means that the component is known to have a connection.
	networked bool
	// unreachable is the error of the latest probe.
	unreachable      string
	unreachableSince time.Time
	// closed means that an input has ended, and unread that it did so after a failed read.
	closed, unread bool
	closedAt       time.Time

	// failures counts consecutive failed operations, the first of them at failingSince.
	failures     int
	failingSince time.Time
	failedAt     time.Time
	// failedBroker is the Kafka broker that failed last, if the failures began with a broker's.
	failedBroker string
	// gaveUpAt is when a write last ended in failure, after any retries of the client.
	gaveUpAt time.Time
	// writes counts the writes in progress. None has ended since writingSince.
	writes       int
	writingSince time.Time

	held      fault
	heldUntil time.Time
}

// fault is the reason why a component is unhealthy. The zero value means that it is healthy.
type fault struct {
	code, cause string
	// handled means that the config provides for the fault, so it is not a problem of the stream.
	handled bool
}

// count records an increment of one of Bento's counters, named without the prefix of its kind.
func (c *component) count(counter string, n int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch counter {
	case "received", "sent":
		c.messages += n
		if c.kind != kindProcessor {
			c.succeeded()
		}
	case "error":
		c.errors += n
	case "connection_up":
		if c.connectFailed {
			c.failures, c.unreachable = 0, ""
		}
		c.connectingSince, c.connectFailed, c.closed, c.unread = time.Time{}, false, false, false
	case "connection_lost":
		c.connectingSince = time.Now()
	case "connection_failed":
		c.errors += n
		c.connectFailed, c.networked, c.closed = true, true, false
	}
}

// buffers reports whether the component's writes succeed while it is disconnected.
func (c *component) buffers() bool { return c.kind == kindOutput && c.typ == "nats" }

func (c *component) succeeded() {
	c.succeededAt, c.failures, c.unread = time.Now(), 0, false
	c.endWrite(c.succeededAt)
	if !c.buffers() {
		c.unreachable, c.held = "", fault{}
	}
}

func (c *component) endWrite(now time.Time) { c.writes, c.writingSince = max(c.writes-1, 0), now }

// log records one of the component's log messages. Bento reports the text of an error, the start of
// a write and the end of an input in no other way.
func (c *component) log(level slog.Level, message string) {
	has := func(prefix string) bool { return strings.HasPrefix(message, prefix) }
	if level < slog.LevelError && !has("Attempting to write ") && !has("Rejecting message: ") &&
		!has("Waiting for pending acks ") && !has("Processor failed: ") {
		return
	}
	now := time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case has("Attempting to write "):
		if c.writes++; c.writes == 1 {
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
	case has("Failed to read message: "):
		c.errors++
		c.unread = true
		c.failed(now)
	case has("Failed to connect to "), strings.HasSuffix(c.typ, "_server"):
	case c.kind == kindInput, c.writes > 0:
		c.failed(now) // the client retries or reconnects
	}
	c.lastError, c.lastErrorAt = strings.TrimSpace(message), now
}

func (c *component) failed(now time.Time) {
	if c.failures == 0 || c.kind == kindInput && now.Sub(c.failedAt) >= forgetAfter {
		c.failures, c.failingSince, c.failedBroker = 0, now, ""
	}
	c.failures++
	c.failedAt = now
}

// lostMessage reports whether an output failed for good to write a message of a job whose inputs had
// all ended at inputEnd. Some inputs, such as file, do not resend a message after their end.
func (c *component) lostMessage(inputEnd time.Time, delivered bool) bool {
	h := c.handling
	if c.kind != kindOutput || c.gaveUpAt.IsZero() || h.fallback || h.drops(c.lastError) {
		return false
	}
	return !delivered || !inputEnd.IsZero() && !c.gaveUpAt.Before(inputEnd) && (!h.retried || c.failures > 0)
}

// needsProbe reports whether nothing else shows that the component's server is reachable.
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
		c.lastError, c.lastErrorAt = c.unreachable, time.Now()
	}
}

// abandoned returns a failure if the outage has lasted so long that only a new process recovers from
// it. Some NATS inputs wait forever, without an error, once their client has stopped reconnecting.
func (c *component) abandoned() *hubv1.Failure {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.kind != kindInput || !strings.HasPrefix(c.typ, "nats") || !c.connectingSince.IsZero() ||
		c.closed || c.unreachable == "" || time.Since(c.unreachableSince) < natsGivesUp {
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
		return fault{disconnected, c.lastError, h.dropBlocked}
	case c.unreachable != "":
		return fault{disconnected, c.unreachable, h.dropBlocked && !failed || h.drops(c.lastError) && !stalled}
	case stalled && failed:
		return fault{failing, c.lastError, h.dropBlocked}
	case stalled:
		return fault{failing, fmt.Sprintf("no write has completed for %s", c.stallAfter), h.dropBlocked}
	case !c.connectingSince.IsZero() && now.Sub(c.connectingSince) > stallAfter:
		return fault{disconnected, fmt.Sprintf("still connecting after %s", stallAfter), h.dropBlocked}
	case !failed, c.kind == kindInput && c.failedAt.Sub(c.failingSince) < settleAfter:
		return fault{}
	}
	return fault{failing, c.lastError, h.drops(c.lastError) || h.fallback && c.failures < fallbackFailures}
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
	if !c.closed && (c.networked || len(c.target.addresses) > 0) {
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
