package supervise

import (
	"sync"
	"time"
)

const (
	// maxBuffered bounds the output that a shim holds, in bytes.
	maxBuffered = 1 << 20
	// lineOverhead is counted for each line, so that empty lines are bounded too.
	lineOverhead = 64
	// stallAfter is how long an attached agent may hold up the program's output.
	stallAfter = time.Second
)

// outbox holds what the shim has yet to send to an agent. When it is full, it slows the program down
// to the pace of an agent that is reading, and otherwise drops the oldest lines.
type outbox struct {
	started time.Time

	mu      sync.Mutex
	changed *sync.Cond
	lines   []line
	size    int
	dropped int
	state   state
	// dirty means that the state has changed since it was last taken.
	dirty    bool
	attached bool
	// sendingSince is when the write in progress began, or zero.
	sendingSince time.Time
}

func newOutbox() *outbox {
	o := &outbox{started: time.Now()}
	o.changed = sync.NewCond(&o.mu)
	return o
}

// change calls f with the lock held and wakes all waiters.
func (o *outbox) change(f func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	f()
	o.changed.Broadcast()
}

func (o *outbox) setAttached(attached bool) { o.change(func() { o.attached = attached }) }

func (o *outbox) update(f func(*state)) {
	o.change(func() {
		f(&o.state)
		o.dirty = true
	})
}

func (o *outbox) current() *state {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.currentLocked()
}

func (o *outbox) currentLocked() *state {
	st := o.state
	if st.Exit == nil {
		st.Uptime = time.Since(o.started)
	}
	return &st
}

// reading reports whether an agent is attached and keeps up.
func (o *outbox) reading() bool {
	return o.attached && (o.sendingSince.IsZero() || time.Since(o.sendingSince) < stallAfter)
}

func (o *outbox) add(l line) {
	o.change(func() {
		// Half of the buffer fills while the other half is being sent.
		for o.size > maxBuffered/2 && o.reading() {
			o.changed.Wait()
		}
		o.push(l)
	})
}

// push appends lines, and then drops the oldest ones until the buffer fits within maxBuffered. The
// caller must hold o.mu.
func (o *outbox) push(lines ...line) {
	for _, l := range lines {
		o.lines = append(o.lines, l)
		o.size = o.size + len(l.Text) + lineOverhead
	}
	for o.size > maxBuffered {
		o.size -= len(o.lines[0].Text) + lineOverhead
		o.lines[0] = line{}
		o.lines = o.lines[1:]
		o.dropped++
	}
}

// deliver sends hello with everything that is pending, and then each change, until the agent
// detaches or send fails. Lines that could not be sent are kept for the next agent.
func (o *outbox) deliver(hello event, send func(event) error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.dirty = true
	for e := hello; o.attached; e = (event{}) {
		if len(o.lines) == 0 && !o.dirty {
			o.changed.Wait()
			continue
		}
		if o.dirty {
			e.State = o.currentLocked()
		}
		e.Lines, e.Dropped = o.lines, o.dropped
		o.lines = nil
		o.size = 0
		o.dropped = 0
		o.dirty = false
		o.sendingSince = time.Now()
		o.changed.Broadcast()
		o.mu.Unlock()
		// If the send stalls, wake the waiters so that they see that the agent is no longer reading.
		stalled := time.AfterFunc(stallAfter, func() { o.change(func() {}) })
		err := send(e)
		stalled.Stop()
		o.mu.Lock()
		o.sendingSince = time.Time{}
		if err != nil {
			newer := o.lines
			o.lines = nil
			o.size = 0
			o.dropped += e.Dropped
			o.attached = false
			o.push(append(e.Lines, newer...)...)
		}
		o.changed.Broadcast()
	}
}

// flush waits until an agent that is reading has been sent everything.
func (o *outbox) flush() {
	o.mu.Lock()
	defer o.mu.Unlock()
	for o.reading() && (o.dirty || len(o.lines) > 0 || !o.sendingSince.IsZero()) {
		o.changed.Wait()
	}
}
