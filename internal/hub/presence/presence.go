// Package presence holds a server's in-memory state about nodes: heartbeats, report cursors, stream
// metrics, open polls and pending requests. After a restart it is rebuilt from incoming
// reports.
package presence

import (
	"cmp"
	"context"
	"maps"
	"sync"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/internal/hub"
)

// Registry tracks the nodes connected to this server. It is safe for concurrent use.
type Registry struct {
	now     func() time.Time
	started time.Time

	mu    sync.Mutex
	nodes map[string]*node
	// requests holds the outstanding requests by ID.
	requests map[string]*pendingRequest
	// nextFull is the earliest time at which to request another full report.
	nextFull time.Time
}

// node is the state for one node UID. A node recreated under the same name gets a new entry.
type node struct {
	uid string
	// reporting serializes the node's reports. Registry.mu guards the other fields.
	reporting chan struct{}

	cursor     agentv1.Cursor
	lastReport time.Time
	streams    map[string]*samples
	poll       *Poll
	polled     time.Time
	requests   []*pendingRequest
	// delivered maps recently sent attempts to their send time.
	delivered map[string]time.Time
	// firstFull is when this process first received a full report, or zero.
	firstFull     time.Time
	fullRequested time.Time
}

const (
	// fullReportSpacing is the minimum interval between requests for full reports across all nodes.
	// It avoids a thundering herd after a restart.
	fullReportSpacing = 5 * time.Millisecond
	// fullReportTimeout is how long to wait for a full report before requesting it again.
	fullReportTimeout = 5 * time.Second
)

// New returns an empty Registry.
func New(now func() time.Time) *Registry {
	return &Registry{now: now, started: now(), nodes: map[string]*node{}, requests: map[string]*pendingRequest{}}
}

// entry returns the node's entry, creating it if the UID is new. The caller must hold r.mu.
func (r *Registry) entry(name, uid string) *node {
	n := r.nodes[name]
	if n == nil || n.uid != uid {
		if n != nil {
			r.drop(n)
		}
		n = &node{uid: uid, reporting: make(chan struct{}, 1), streams: map[string]*samples{}}
		r.nodes[name] = n
	}
	return n
}

func (r *Registry) drop(n *node) {
	if n.poll != nil {
		n.poll.signal()
	}
	maps.DeleteFunc(r.requests, func(_ string, q *pendingRequest) bool { return q.node == n })
}

// Forget removes the node's entry if its UID matches.
func (r *Registry) Forget(name, uid string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if n := r.nodes[name]; n != nil && n.uid == uid {
		r.drop(n)
		delete(r.nodes, name)
	}
}

// UID returns the UID of the node's entry, or "" if there is none.
func (r *Registry) UID(name string) string {
	r.mu.Lock()
	defer r.mu.Unlock()
	if n := r.nodes[name]; n != nil {
		return n.uid
	}
	return ""
}

// LastReport implements [api.Live].
func (r *Registry) LastReport(name string) (time.Time, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := r.nodes[name]
	if n == nil || n.lastReport.IsZero() {
		return time.Time{}, false
	}
	return n.lastReport, true
}

// FirstFullReport returns the time of the node's first full report since the server started, if any.
func (r *Registry) FirstFullReport(name string) (time.Time, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := r.nodes[name]
	if n == nil {
		return time.Time{}, false
	}
	return n.firstFull, !n.firstFull.IsZero()
}

// OfflineIn returns the time until the node's heartbeat times out, which is not positive if it
// already has. For a node that has not reported yet, the timeout runs from server startup.
func (r *Registry) OfflineIn(name string) time.Duration {
	last, ok := r.LastReport(name)
	if !ok {
		last = r.started
	}
	return last.Add(hub.OfflineAfter).Sub(r.now())
}

// ReportAges returns the age of the latest report of each online node.
func (r *Registry) ReportAges() []time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := r.now()
	ages := make([]time.Duration, 0, len(r.nodes))
	for _, n := range r.nodes {
		if n.online(now) {
			ages = append(ages, now.Sub(n.lastReport))
		}
	}
	return ages
}

// Has reports whether the registry has an entry with this name and UID.
func (r *Registry) Has(name, uid string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := r.nodes[name]
	return n != nil && n.uid == uid
}

// LockReports blocks until no other report of the node is being processed, or ctx is done. The
// caller must close the lock.
func (r *Registry) LockReports(ctx context.Context, name, uid string) (*ReportLock, error) {
	r.mu.Lock()
	n := r.entry(name, uid)
	r.mu.Unlock()
	select {
	case n.reporting <- struct{}{}:
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return &ReportLock{registry: r, node: n, Cursor: n.cursor}, nil
}

// ReportLock is held while a report is processed. Cursor identifies the latest report that this
// process accepted, and is zero if there was none.
type ReportLock struct {
	registry *Registry
	node     *node

	Cursor agentv1.Cursor
}

// Close releases the lock.
func (p *ReportLock) Close() { <-p.node.reporting }

// Accept records the cursor, time and metrics of an accepted report.
func (p *ReportLock) Accept(in *agentv1.Report) {
	r, n := p.registry, p.node
	now := r.now()
	r.mu.Lock()
	defer r.mu.Unlock()
	cursor := agentv1.Cursor{BootSeq: in.BootSeq, ReportSeq: in.ReportSeq}
	interrupted := n.cursor.BootSeq != in.BootSeq || !n.online(now)
	n.cursor, n.lastReport = cursor, now
	if in.Full {
		n.firstFull = cmp.Or(n.firstFull, now)
		n.fullRequested = time.Time{}
	}
	n.recordMetrics(in, now, interrupted)
}

// RequestFull reports whether to request a full report now. One is needed if required is set or the
// node has sent none since startup. Requests are rate limited per node and globally, and a result of
// true counts against both limits.
func (r *Registry) RequestFull(name, uid string, required bool) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := r.nodes[name]
	if n == nil || n.uid != uid {
		return false
	}
	if !n.firstFull.IsZero() && !required {
		return false
	}
	now := r.now()
	alreadyRequested := !n.fullRequested.IsZero() && now.Sub(n.fullRequested) < fullReportTimeout
	if alreadyRequested || now.Before(r.nextFull) {
		return false
	}
	n.fullRequested = now
	r.nextFull = now.Add(fullReportSpacing)
	return true
}
