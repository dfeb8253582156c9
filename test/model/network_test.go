package model

import (
	"bytes"
	"slices"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/internal/agent"
)

// call is an agent request. Its response is ignored once the agent has restarted or timed out.
type call struct {
	node    *node
	core    *agent.Core
	kind    string
	request *request
	// sent is the send time on the node's clock.
	sent int64
	// For a report: its body and the engine state when it was made.
	report      *agentv1.Report
	engineState map[string]engineState
	// For a config fetch: the requested version and digest.
	version, digest string
}

// packet is a request in flight to the hub.
type packet struct {
	call  *call
	write *write
}

func (p packet) String() string {
	if p.write != nil {
		return p.write.String()
	}
	return p.call.String()
}

// response is a response in flight to a node.
type response struct {
	call *call
	out  *result
}

// network holds the messages in flight, which may be duplicated, reordered or dropped.
type network struct {
	toHub  []packet
	toNode []response
}

func (sim *simulation) send(p packet) { sim.network.toHub = append(sim.network.toHub, p) }

// lose drops a request.
func (sim *simulation) lose(i int) {
	sim.logf("lost: %s", sim.network.toHub[i])
	sim.network.toHub = slices.Delete(sim.network.toHub, i, i+1)
}

// deliver delivers a request. If twice is set, a duplicate stays in flight.
func (sim *simulation) deliver(i int, twice bool) {
	sim.t.Helper()
	p := sim.network.toHub[i]
	if !twice {
		sim.network.toHub = slices.Delete(sim.network.toHub, i, i+1)
	}
	out := sim.arrive(p)
	if p.call != nil && !out.died {
		sim.network.toNode = append(sim.network.toNode, response{p.call, out})
	}
}

// arrive serves a request and checks the outcome.
func (sim *simulation) arrive(p packet) *result {
	sim.t.Helper()
	if p.write != nil {
		return sim.operator.serve(p.write)
	}
	out := sim.hub.serve(p.call.request)
	if !out.ok() || !p.call.idle(out) {
		sim.logf("hub: %s: %s", p.call, out)
	}
	sim.oracle.agentServed(sim, p.call, out)
	return out
}

// idle reports whether the call was a heartbeat or an empty poll.
func (c *call) idle(out *result) bool {
	if c.report != nil {
		return !c.report.Full && len(c.report.Streams)+len(c.report.Attempts) == 0
	}
	return c.kind == "poll" && bytes.Contains(out.body, []byte(`"commands":[],"full_required":false`))
}

func (sim *simulation) loseResponse(i int) {
	sim.logf("lost: the response to %s", sim.network.toNode[i].call)
	sim.network.toNode = slices.Delete(sim.network.toNode, i, i+1)
}

func (sim *simulation) deliverResponse(i int) {
	sim.t.Helper()
	a := sim.network.toNode[i]
	sim.network.toNode = slices.Delete(sim.network.toNode, i, i+1)
	a.call.node.handleResponse(a.call, a.out)
}
