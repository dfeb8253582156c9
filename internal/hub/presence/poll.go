package presence

import (
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/internal/hub"
)

// Poll is a node's long poll for work.
type Poll struct {
	registry *Registry
	node     *node
	wake     chan struct{}
}

// Poll registers a poll, replacing and waking the node's previous one. The caller must close it.
func (r *Registry) Poll(name, uid string) *Poll {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := r.entry(name, uid)
	p := &Poll{registry: r, node: n, wake: make(chan struct{}, 1)}
	if n.poll != nil {
		n.poll.signal()
	}
	n.poll, n.polled = p, r.now()
	return p
}

func (p *Poll) signal() {
	select {
	case p.wake <- struct{}{}:
	default: // already signaled
	}
}

// Wake returns a channel that receives when there may be work or the poll has been replaced.
func (p *Poll) Wake() <-chan struct{} { return p.wake }

// Replaced reports whether a newer poll has replaced p.
func (p *Poll) Replaced() bool {
	p.registry.mu.Lock()
	defer p.registry.mu.Unlock()
	return p.node.poll != p
}

// Requests dequeues the node's pending requests.
func (p *Poll) Requests() []agentv1.Request {
	p.registry.mu.Lock()
	defer p.registry.mu.Unlock()
	if len(p.node.requests) == 0 || p.node.poll != p {
		return nil
	}
	out := make([]agentv1.Request, len(p.node.requests))
	for i, q := range p.node.requests {
		out[i] = q.request
	}
	p.node.requests = nil
	return out
}

// Deliver returns the commands that were not already sent within [hub.RedeliverAfter], and records
// them as sent. This keeps redelivery from becoming a busy loop. The result is never nil.
func (p *Poll) Deliver(commands []agentv1.Command) []agentv1.Command {
	p.registry.mu.Lock()
	defer p.registry.mu.Unlock()
	now := p.registry.now()
	recent := make(map[string]time.Time, len(commands))
	for id, at := range p.node.delivered {
		if now.Sub(at) < hub.RedeliverAfter {
			recent[id] = at
		}
	}
	fresh := make([]agentv1.Command, 0, len(commands))
	for _, c := range commands {
		if _, sent := recent[c.AttemptID]; !sent {
			recent[c.AttemptID] = now
			fresh = append(fresh, c)
		}
	}
	p.node.delivered = recent
	return fresh
}

// Close unregisters the poll.
func (p *Poll) Close() {
	p.registry.mu.Lock()
	defer p.registry.mu.Unlock()
	p.node.polled = p.registry.now()
	if p.node.poll == p {
		p.node.poll = nil
	}
}

// Wake makes the node's current poll, if any, check for work.
func (r *Registry) Wake(name string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if n := r.nodes[name]; n != nil && n.poll != nil {
		n.poll.signal()
	}
}

// Polls returns the number of open polls.
func (r *Registry) Polls() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	held := 0
	for _, n := range r.nodes {
		if n.poll != nil {
			held++
		}
	}
	return held
}
