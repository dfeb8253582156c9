// Package workload judges an operation or a fault as a user's application experiences it. A client
// outside the system writes numbered records continuously, through the address that a user would use,
// while it watches whether the system calls the application's objects Ready.
//
//	w := workload.Start(t, workload.HTTP{URL: "http://" + address}, isReady)
//	// Cause a fault, and undo it.
//	w.Finish(workload.Limits{Interruption: 30 * time.Second})
//
// Package records is the service. The test guest runs it.
package workload

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"freehold.dev/freehold/internal/testkit/wait"
)

const (
	// writeInterval is the pause between writes, and so the resolution of the reported times.
	writeInterval = 50 * time.Millisecond
	// writeTimeout ends an attempt, so that TCP's backoff does not prolong an interruption.
	writeTimeout = 2 * time.Second
	readTimeout  = 30 * time.Second
	// readyInterval is how often readiness is sampled.
	readyInterval = 250 * time.Millisecond
	// maxFailingWhileReady is the default of [Limits.FailingWhileReady].
	maxFailingWhileReady = time.Minute
)

// Target is where records are stored, such as a service in a VM or a pod, or the output of a stream.
type Target interface {
	// Write returns nil if the target has acknowledged the record.
	Write(ctx context.Context, number int64) error
	// Stored returns the numbers of the stored records in any order, possibly with duplicates.
	Stored(ctx context.Context) ([]int64, error)
}

// ReadyFunc reports whether all of the workload's objects are Ready. After an error, the previous
// answer stands.
type ReadyFunc func(context.Context) (bool, error)

// TB is the part of [testing.TB] that a Client uses.
type TB interface {
	wait.TB
	Cleanup(func())
	Errorf(format string, args ...any)
	Logf(format string, args ...any)
}

// Report is what the client has experienced.
type Report struct {
	Acknowledged int
	// Missing lists the acknowledged records that the target does not have.
	Missing []int64
	// Interruption is the longest time between two acknowledgments.
	Interruption time.Duration
	// FailingWhileReady is the most time that the objects were Ready during any one interruption.
	FailingWhileReady time.Duration
}

func (r Report) String() string {
	return fmt.Sprintf("%d records acknowledged, %d missing; longest interruption %s; longest time failing while Ready %s",
		r.Acknowledged, len(r.Missing), r.Interruption.Round(time.Millisecond), r.FailingWhileReady.Round(time.Millisecond))
}

// Limits are the worst acceptable values of a Report. No record may be missing.
type Limits struct {
	// Interruption is unlimited if it is zero.
	Interruption time.Duration
	// FailingWhileReady defaults to one minute.
	FailingWhileReady time.Duration
}

// Check returns an error for each limit that the report exceeds.
func (r Report) Check(limits Limits) error {
	var errs []error
	if n := len(r.Missing); n > 0 {
		errs = append(errs, fmt.Errorf("%d acknowledged records are missing, starting with %v", n, r.Missing[:min(n, 10)]))
	}
	if limits.Interruption > 0 && r.Interruption > limits.Interruption {
		errs = append(errs, fmt.Errorf("the workload was interrupted for %s; the limit is %s", r.Interruption, limits.Interruption))
	}
	if limit := cmp.Or(limits.FailingWhileReady, maxFailingWhileReady); r.FailingWhileReady > limit {
		errs = append(errs, fmt.Errorf("the workload was failing for %s while it was Ready; the limit is %s", r.FailingWhileReady, limit))
	}
	return errors.Join(errs...)
}

// Client writes records until it is stopped. Call its methods from the test's goroutine.
type Client struct {
	t      TB
	target Target
	stop   func()

	mu           sync.Mutex
	acknowledged []int64
	lastErr      error
	clock        outageClock
}

// Start starts a client, and returns once the target has acknowledged a record. Measurement begins
// then. The client continues after the highest stored number, so a target can be used again.
func Start(t TB, target Target, ready ReadyFunc) *Client {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	c := &Client{t: t, target: target, clock: outageClock{ready: true}}
	c.stop = func() {
		cancel()
		running.Wait()
	}
	t.Cleanup(c.stop)
	var last int64
	for number := range c.stored() {
		last = max(last, number)
	}
	running.Go(func() { c.write(ctx, last+1) })
	running.Go(func() { c.watch(ctx, ready) })
	c.AwaitWrite()
	return c
}

func (c *Client) write(ctx context.Context, first int64) {
	// Each attempt has a new number. A retry could otherwise replace a record that was lost.
	for number := first; ctx.Err() == nil; number++ {
		attempt, cancel := context.WithTimeout(ctx, writeTimeout)
		err := c.target.Write(attempt, number)
		cancel()
		c.mu.Lock()
		c.lastErr = err
		if err == nil {
			c.acknowledged = append(c.acknowledged, number)
			c.clock.acknowledge(time.Now())
		}
		c.mu.Unlock()
		pause(ctx, writeInterval)
	}
}

func (c *Client) watch(ctx context.Context, isReady ReadyFunc) {
	for ctx.Err() == nil {
		if ready, err := isReady(ctx); err == nil {
			c.mu.Lock()
			c.clock.setReady(time.Now(), ready)
			c.mu.Unlock()
		}
		pause(ctx, readyInterval)
	}
}

func pause(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}

// AwaitWrite waits until the target acknowledges a write that began after the call.
func (c *Client) AwaitWrite() {
	c.t.Helper()
	progress := func() (int, error) {
		c.mu.Lock()
		defer c.mu.Unlock()
		return len(c.acknowledged), c.lastErr
	}
	before, _ := progress()
	wait.Until(c.t, "the workload acknowledges a record", func() (string, bool) {
		count, err := progress()
		return fmt.Sprint("last error: ", err), count > before+1 // one write may have been in flight
	})
}

// Stop stops writing, and compares the acknowledged records with the stored ones. An interruption
// that has not ended counts up to now.
func (c *Client) Stop() Report {
	c.t.Helper()
	c.stop()
	c.clock.advance(time.Now())
	report := Report{Acknowledged: len(c.acknowledged), Interruption: c.clock.longest, FailingWhileReady: c.clock.longestReady}
	stored := c.stored()
	for _, number := range c.acknowledged {
		if !stored[number] {
			report.Missing = append(report.Missing, number)
		}
	}
	return report
}

// Finish waits until the workload works, stops the client and logs its report. It fails the test if
// the report exceeds the limits.
func (c *Client) Finish(limits Limits) {
	c.t.Helper()
	c.AwaitWrite()
	report := c.Stop()
	c.t.Logf("workload: %s", report)
	if err := report.Check(limits); err != nil {
		c.t.Errorf("%v", err)
	}
}

func (c *Client) stored() map[int64]bool {
	c.t.Helper()
	stored := map[int64]bool{}
	wait.NoError(c.t, "the workload lists its records", func() error {
		ctx, cancel := context.WithTimeout(context.Background(), readTimeout)
		defer cancel()
		numbers, err := c.target.Stored(ctx)
		if err != nil {
			return err
		}
		for _, number := range numbers {
			stored[number] = true
		}
		return nil
	})
	return stored
}

// outageClock measures the time since the last acknowledgment, and the part of it spent Ready.
type outageClock struct {
	// at is the time up to which the durations are counted. It is zero before the first acknowledgment.
	at                    time.Time
	ready                 bool
	current, currentReady time.Duration
	longest, longestReady time.Duration
}

func (o *outageClock) advance(now time.Time) {
	if o.at.IsZero() {
		return
	}
	elapsed := now.Sub(o.at)
	o.at = now
	o.current += elapsed
	if o.ready {
		o.currentReady += elapsed
	}
	o.longest = max(o.longest, o.current)
	o.longestReady = max(o.longestReady, o.currentReady)
}

func (o *outageClock) setReady(now time.Time, ready bool) {
	o.advance(now)
	o.ready = ready
}

func (o *outageClock) acknowledge(now time.Time) {
	o.advance(now)
	o.at = now
	o.current = 0
	o.currentReady = 0
}
