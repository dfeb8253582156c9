package fleet

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
)

// node is the state that a real agent would keep on disk.
type node struct {
	// startDelay is the engine startup time in nanoseconds.
	startDelay *atomic.Int64
	wake       chan struct{}

	mu       sync.Mutex
	boot     hub.Boot
	seq      int64
	streams  map[string]*stream
	attempts map[string]agentv1.AttemptReport
	// outbox and changed hold the unreported attempts and streams.
	outbox  map[string]bool
	changed map[string]bool
	full    bool
	// reported is closed and replaced whenever the hub accepts a report.
	reported chan struct{}
	// wanted and confirmed hold each stream's expected and successfully reported generation.
	wanted, confirmed map[string]int64
	// behind is the fleet-wide number of streams with confirmed < wanted.
	behind *atomic.Int64
	faults []string
}

type stream struct {
	accepted agentv1.Command
	state    hubv1.State
	done     []string
	// runs counts executions per action. repeats counts new attempts for actions that already ran.
	runs    map[string]int
	repeats int
}

func newNode(startDelay, behind *atomic.Int64) *node {
	return &node{
		startDelay: startDelay, behind: behind, wake: make(chan struct{}, 1), boot: hub.Boot{ID: "boot-1", Seq: 1}, full: true,
		streams: map[string]*stream{}, attempts: map[string]agentv1.AttemptReport{}, outbox: map[string]bool{},
		changed: map[string]bool{}, reported: make(chan struct{}), wanted: map[string]int64{}, confirmed: map[string]int64{},
	}
}

// accept applies commands and reports whether there are results to send. Like the real agent, it
// deduplicates attempts and restarts, and rejects older generations.
func (n *node) accept(commands []agentv1.Command) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := range commands {
		n.acceptOne(&commands[i])
	}
	n.wakeReporter()
	return len(n.outbox) > 0
}

func (n *node) acceptOne(c *agentv1.Command) {
	s := n.streams[c.StreamID]
	if s == nil {
		s = &stream{state: hubv1.StateAbsent, runs: map[string]int{}}
		n.streams[c.StreamID] = s
	}
	_, known := n.attempts[c.AttemptID]
	switch {
	case known:
		n.outbox[c.AttemptID] = true
		return
	case c.ExpiresInMS <= 0:
		return
	case c.Generation < s.accepted.Generation:
		n.finishAttempt(c, &hubv1.Failure{Class: hubv1.ClassIncompatible, Code: "stale_generation", Message: "a newer generation was accepted"})
		return
	case c.Generation == s.accepted.Generation && (c.State != s.accepted.State || c.ConfigVersion != s.accepted.ConfigVersion):
		n.finishAttempt(c, &hubv1.Failure{
			Class: hubv1.ClassIncompatible, Code: "generation_conflict", Message: "generation was already accepted with a different target",
		})
		n.faults = append(n.faults, fmt.Sprintf("%s: conflicting commands for generation %d", c.StreamID, c.Generation))
		return
	}
	if before := s.accepted.AttemptID; before != "" && n.attempts[before].State == hubv1.AttemptAcknowledged {
		n.finishAttempt(&s.accepted, &hubv1.Failure{Class: hubv1.ClassTransient, Code: "superseded", Message: "superseded by a newer command"})
	}
	if c.ActionID != "" {
		if s.runs[c.ActionID] > 0 {
			s.repeats++
		} else {
			s.runs[c.ActionID]++
		}
	}
	s.accepted = *c
	n.queueResult(c.AttemptID, agentv1.AttemptReport{AttemptID: c.AttemptID, State: hubv1.AttemptAcknowledged})
	n.changed[c.StreamID] = true
	start := time.Duration(n.startDelay.Load())
	if start == 0 || c.State != hubv1.StateRunning {
		n.settle(s)
		return
	}
	s.state = hubv1.StateStarting
	attempt := c.AttemptID
	time.AfterFunc(start, func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		if s.accepted.AttemptID == attempt {
			n.settle(s)
			n.wakeReporter()
		}
	})
}

// settle moves the stream to its desired state.
func (n *node) settle(s *stream) {
	c := &s.accepted
	s.state = c.State
	if c.ActionID != "" && !slices.Contains(s.done, c.ActionID) {
		s.done = append(s.done, c.ActionID)
	}
	n.changed[c.StreamID] = true
	n.finishAttempt(c, nil)
}

func (n *node) finishAttempt(c *agentv1.Command, failure *hubv1.Failure) {
	a := agentv1.AttemptReport{AttemptID: c.AttemptID, State: hubv1.AttemptSucceeded, Failure: failure}
	if failure != nil {
		a.State = hubv1.AttemptFailed
	}
	n.queueResult(c.AttemptID, a)
}

func (n *node) queueResult(attempt string, a agentv1.AttemptReport) {
	n.attempts[attempt] = a
	n.outbox[attempt] = true
}

// wakeReporter makes the report loop check for changes. It never blocks.
func (n *node) wakeReporter() {
	select {
	case n.wake <- struct{}{}:
	default:
	}
}

func (n *node) requireFull() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.full = true
	n.wakeReporter()
}

func (n *node) dirty() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.full || len(n.outbox) > 0 || len(n.changed) > 0
}

// report builds the next report and clears the outbox. reportFailed restores it.
func (n *node) report() agentv1.Report {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.seq++
	r := agentv1.Report{BootID: n.boot.ID, BootSeq: n.boot.Seq, ReportSeq: n.seq, Full: n.full}
	for id := range n.outbox {
		r.Attempts = append(r.Attempts, n.attempts[id])
	}
	for id, s := range n.streams {
		if n.full || n.changed[id] {
			r.Streams = append(r.Streams, s.report(id))
		}
	}
	n.full = false
	clear(n.outbox)
	clear(n.changed)
	return r
}

func (s *stream) report(id string) agentv1.StreamReport {
	r := agentv1.StreamReport{
		StreamID: id, State: s.state, Generation: s.accepted.Generation, ConfigVersion: s.accepted.ConfigVersion,
		ConfigDigest: s.accepted.Digest, CompletedActions: slices.Clone(s.done),
	}
	if s.state == hubv1.StateRunning {
		r.HealthyConfigVersion = s.accepted.ConfigVersion
	}
	return r
}

func (n *node) reportAccepted(r *agentv1.Report, fullRequired bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := range r.Streams {
		if s := &r.Streams[i]; s.State.ValidDesired() {
			n.trackBehind(s.StreamID, func() { n.confirmed[s.StreamID] = s.Generation })
		}
	}
	n.full = n.full || fullRequired
	close(n.reported)
	n.reported = make(chan struct{})
}

// trackBehind runs change, which modifies wanted or confirmed, and adjusts the behind counter.
func (n *node) trackBehind(stream string, change func()) {
	wasBehind := n.confirmed[stream] < n.wanted[stream]
	change()
	isBehind := n.confirmed[stream] < n.wanted[stream]
	switch {
	case isBehind && !wasBehind:
		n.behind.Add(1)
	case wasBehind && !isBehind:
		n.behind.Add(-1)
	}
}

// reportFailed requeues the contents of r. seq is the hub's latest sequence number, or 0.
func (n *node) reportFailed(r *agentv1.Report, seq int64, full bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := range r.Attempts {
		n.outbox[r.Attempts[i].AttemptID] = true
	}
	for i := range r.Streams {
		n.changed[r.Streams[i].StreamID] = true
	}
	n.seq = max(n.seq, seq)
	n.full = n.full || r.Full || full
}

func (n *node) nextReport() <-chan struct{} {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.reported
}
