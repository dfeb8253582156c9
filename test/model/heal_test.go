package model

import (
	"strings"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// heal stops all faults and checks that the system recovers.
func (sim *simulation) heal() {
	sim.t.Helper()
	sim.logf("the faults stop")
	sim.hub.store.Full, sim.hub.store.Writes = false, 0
	for _, n := range sim.nodes {
		n.store.Full, n.store.Writes, n.engine.healed = false, 0, true
	}
	for len(sim.network.toHub) > 0 { // deliver delayed requests
		sim.deliver(0, false)
		sim.check()
	}
	for len(sim.network.toNode) > 0 {
		sim.deliverResponse(0)
	}
	sim.converge()
	sim.checkEnd()
	sim.logf("operators write once more")
	for _, n := range sim.nodes {
		for _, stream := range sim.declaredOn(n.name) {
			sim.operator.do(sim.operator.put(n.name, stream, hubv1.StateRunning, sim.operator.healthyVersions[0]))
		}
	}
	sim.converge()
	for _, n := range sim.nodes {
		for _, stream := range sim.declaredOn(n.name) {
			s := get[hubv1.Stream](sim, streamPath(n.name, stream))
			if s.Convergence != hubv1.ConvergenceInSync {
				// The node used this generation after the backup was taken.
				if sim.hub.restored && s.Convergence == hubv1.ConvergenceBlocked {
					continue
				}
				sim.t.Fatalf("%s/%s does not converge with one more write: %s", n.name, stream, sim.describe(s))
			}
		}
	}
}

func (sim *simulation) declaredOn(node string) []string {
	var out []string
	for _, s := range get[meta.Page[hubv1.Stream]](sim, "/api/v1/nodes/"+node+"/streams?page_size=100").Items {
		if s.Desired != nil {
			out = append(out, s.StreamID)
		}
	}
	return out
}

// convergeTimeout exceeds the time needed to exhaust the retry budget.
const convergeTimeout = 90 * time.Minute

// converge runs the system without faults until it stops changing.
func (sim *simulation) converge() {
	sim.t.Helper()
	quiet, begun := 0, sim.elapsed
	for round := 0; quiet < 8; round++ {
		if why := sim.openIntent(); round > 400 || why != "" && sim.elapsed-begun > convergeTimeout {
			sim.t.Fatalf("system did not converge: %s", why)
		}
		before := sim.hub.revision()
		for _, n := range sim.nodes {
			if n.unenrolled {
				n.reenroll()
			}
			n.clean()
			n.settle()
			n.exchange()
			n.settle()
			n.exchange()
		}
		sim.hub.reconcile()
		sim.check()
		switch {
		case sim.hub.revision() != before:
			quiet = 0
		case quiet < 4 || sim.openIntent() == "":
			quiet++
		}
		step := 3 * time.Second
		if quiet > 3 {
			step = 3 * time.Minute // long enough to reach the periodic full report
		}
		sim.advance(step)
	}
}

// openIntent describes an open intent, or returns "" if there is none.
func (sim *simulation) openIntent() (out string) {
	sim.hub.view(func(r store.Reader) error {
		all, _, err := hub.Operations.List(r, store.Query{})
		for _, o := range all {
			if o.Status.Open() {
				out = o.Name + " of " + hubv1.StreamName(o.Status.Node, o.Status.Resource) + ": " + string(encode(o.Status))
			}
		}
		return err
	})
	return out
}

// checkEnd checks that every stream is in sync or blocked for a valid reason.
func (sim *simulation) checkEnd() {
	sim.t.Helper()
	for _, n := range sim.nodes {
		if n.core.Dirty() {
			sim.t.Fatalf("%s has unreported changes", n.label)
		}
		for _, s := range get[meta.Page[hubv1.Stream]](sim, "/api/v1/nodes/"+n.name+"/streams?page_size=100").Items {
			sim.checkEndOf(n, s)
		}
	}
}

func (sim *simulation) describe(s hubv1.Stream) string {
	op := ""
	if s.IntentID != "" {
		op = string(encode(get[hubv1.Operation](sim, "/api/v1/operations/"+s.IntentID)))
	}
	return string(encode(s)) + "\n" + op
}

func (sim *simulation) checkEndOf(n *node, s hubv1.Stream) {
	sim.t.Helper()
	if s.Desired == nil {
		if !sim.hub.restored {
			sim.t.Fatalf("%s/%s was never declared: %s", n.name, s.StreamID, sim.describe(s))
		}
		return
	}
	sim.tally["end "+string(s.Convergence)+" "+s.ConvergenceReason]++
	t := n.engineState(s.StreamID)
	d := s.Desired
	behavior := behaviorOf(sim.operator.contents[d.ConfigVersion])
	bad := d.State == hubv1.StateRunning && strings.HasPrefix(behavior, rejected)
	switch {
	case s.Convergence == hubv1.ConvergenceInSync:
		runs := d.State == hubv1.StateRunning && behavior != finishes
		if runs && (len(t.live) != 1 || t.live[0] != digestOf(sim.operator.contents[d.ConfigVersion])) || !runs && len(t.live)+t.pending > 0 {
			sim.t.Fatalf("%s/%s is in_sync, but the engine state is %+v: %s", n.name, s.StreamID, t, sim.describe(s))
		}
	case s.Convergence != hubv1.ConvergenceBlocked:
		sim.t.Fatalf("%s/%s is neither in_sync nor blocked: %s", n.name, s.StreamID, sim.describe(s))
	default:
		if why := sim.checkBlocked(s, bad); why != "" {
			sim.t.Fatalf("%s/%s is blocked, but %s: %s", n.name, s.StreamID, why, sim.describe(s))
		}
	}
}

// checkBlocked returns why the history does not justify blocking s, or "" if it does.
func (sim *simulation) checkBlocked(s hubv1.Stream, bad bool) string {
	switch s.ConvergenceReason {
	case hubv1.ReasonCanceled:
		if !sim.operator.cancels[s.IntentID] && !sim.hub.restored {
			return "it was never canceled"
		}
	case hubv1.CodeFellBack:
		if behaviorOf(sim.operator.contents[s.Desired.ConfigVersion]) == healthy {
			return "its config is healthy"
		}
	case "invalid_config":
		if !bad {
			return "its config is valid"
		}
	case "action_interrupted":
		if s.Desired.ActionID == "" {
			return "there was no restart"
		}
	case "retry_budget_exhausted":
		op := get[hubv1.Operation](sim, "/api/v1/operations/"+s.IntentID)
		if op.Retry.Count < op.Retry.Budget {
			return "its retry budget is not exhausted"
		}
	case hub.CodeNodeAhead, "generation_conflict", "stale_generation", "generation_used", "generation_superseded":
		if !sim.hub.restored {
			return "the hub was never restored"
		}
	default:
		return "the reason is unexpected"
	}
	return ""
}
