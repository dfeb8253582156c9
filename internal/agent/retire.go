package agent

import (
	"context"
	"fmt"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	agentapi "freehold.dev/freehold/client/agent"
	"freehold.dev/freehold/internal/kernel/store"
)

// Retirement is the hub's statement that another agent is now this node. A retired agent runs no streams
// until it enrolls again. It does not contact the hub either: its boot counter would eventually overtake
// that of a clone, and a restored database would accept its key.
type Retirement struct {
	Code    string `json:"code"`
	Message string `json:"message"`
}

// explain returns why the agent of a node is retired, and how to recover.
func (r *Retirement) explain(node string) string {
	return fmt.Sprintf("%s; this machine runs no streams; to make it node %s again, %s; to make it another node, enroll it with an empty data directory",
		r.Message, node, howToEnroll(node))
}

func howToEnroll(node string) string {
	return fmt.Sprintf(`stop the agent and run the commands that "freehold enroll node %s" prints`, node)
}

// retires reports whether err states that another agent is now this node.
func retires(err error) bool {
	return agentapi.HasCode(err, agentv1.CodeNodeReplaced, agentv1.CodeSessionSuperseded, agentv1.CodeIdentityConflict)
}

// retire ends the link for good. Only the first call has an effect.
func (l *link) retire(r *Retirement) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.retirement != nil {
		return
	}
	l.retirement = r
	close(l.retired)
	l.state.Connected = false
	l.state.Since = time.Now().UTC()
	l.state.Code = r.Code
	l.state.Error = r.explain(l.request.NodeID)
}

// awaitRetirement stops the streams, and records why, once the link is retired.
func (a *agent) awaitRetirement(ctx context.Context) {
	waitUntil(ctx, time.Time{}, a.link.retired)
	if !isClosed(a.link.retired) {
		return
	}
	id := *a.link.identity.Load()
	id.Retired = a.link.retirement
	a.config.Logger.ErrorContext(ctx, "stopping all streams: "+id.Retired.explain(id.NodeID), "code", id.Retired.Code)
	save := func() error {
		return a.core.config.Store.Update(context.WithoutCancel(ctx), func(tx store.Tx) error { return put(tx, identities, identityName, id) })
	}
	err := save()
	a.core.Retire() // even if the disk is full
	a.driver.wake()
	a.eraseValues(ctx)
	for err != nil && ctx.Err() == nil {
		a.config.Logger.ErrorContext(ctx, "failed to record that this agent was replaced; retrying", "error", err)
		wait(ctx, a.core.timing.StoreRetry)
		err = save()
	}
}

// Retire stops every stream for the rest of this boot. It deletes nothing.
func (c *Core) Retire() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.retired = true
}

// retire takes the place of [pass.reconcile] in a retired agent.
func (p *pass) retire(s *stream) {
	if s.run != nil && s.run.phase != launching && s.run.phase != stopping {
		p.stop(s, true)
	}
}

// inheritCompletion records that the target's job has already completed, as the hub remembers from before
// this node lost its state.
func (s *stream) inheritCompletion() {
	r := &s.rec
	known := r.Completed != nil && r.Completed.Target.sameVersion(&r.Target)
	running := s.run != nil && s.run.target.sameVersion(&r.Target)
	if known || running {
		return
	}
	r.Completed = &Completion{Target: r.Target, Metrics: hubv1.Metrics{LagMessages: -1}}
	r.Healthy = nil
	r.HealthyVersion = r.Target.ConfigVersion
}
