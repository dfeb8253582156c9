package reconcile

import (
	"sync"
	"time"
)

// debouncer enqueues a key once it has been untouched for delay, or maxDelay after its first touch.
type debouncer struct {
	delay, maxDelay time.Duration
	add             func(key string)

	mu      sync.Mutex
	closed  bool
	pending map[string]*pendingKey
}

type pendingKey struct {
	since time.Time
	timer *time.Timer
}

func newDebouncer(delay, maxDelay time.Duration, add func(string)) *debouncer {
	return &debouncer{delay: delay, maxDelay: maxDelay, add: add, pending: map[string]*pendingKey{}}
}

// touch starts or extends the key's delay.
func (d *debouncer) touch(key string) {
	if d.delay <= 0 {
		d.add(key)
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.closed {
		return
	}
	if p, ok := d.pending[key]; ok {
		untilMaxDelay := d.maxDelay - time.Since(p.since)
		p.timer.Reset(max(0, min(d.delay, untilMaxDelay)))
		return
	}
	p := &pendingKey{since: time.Now()}
	d.pending[key] = p
	p.timer = time.AfterFunc(min(d.delay, d.maxDelay), func() { d.fire(key, p) })
}

// now enqueues the key immediately and cancels its timer.
func (d *debouncer) now(key string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if p, ok := d.pending[key]; ok {
		p.timer.Stop()
		delete(d.pending, key)
	}
	d.add(key)
}

func (d *debouncer) fire(key string, p *pendingKey) {
	d.mu.Lock()
	// A timer that is reset while it fires runs twice. Only the first call counts.
	due := d.pending[key] == p
	if due {
		delete(d.pending, key)
	}
	d.mu.Unlock()
	if due {
		d.add(key)
	}
}

func (d *debouncer) close() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.closed = true
	for key, p := range d.pending {
		p.timer.Stop()
		delete(d.pending, key)
	}
}
