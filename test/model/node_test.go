package model

import (
	"crypto/ed25519"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent"
	"freehold.dev/freehold/internal/kernel/store/storetest"
)

const requestTimeout = 30 * time.Second

// node is a simulated machine: the real agent core and store, driven one step at a time.
type node struct {
	sim  *simulation
	name string
	// label distinguishes a machine from its clone.
	label string
	disks int
	path  string
	store *storetest.FaultyStore
	core  *agent.Core
	// key and refresh are the credentials, which are kept outside the store.
	key     ed25519.PrivateKey
	refresh string

	engine  *engine
	pending []agent.Effect
	token   string
	// challenge is signed in the next session request.
	challenge string
	calls     map[string]*call
	// reportedAt is the time of the last report on the node's clock.
	reportedAt time.Duration
	// suspended is the total time that the machine and its clock were stopped.
	suspended time.Duration
	// unenrolled is set by a not_enrolled error. conflicts counts identity conflict errors.
	unenrolled bool
	conflicts  int
}

// newNode registers a node and enrolls its agent.
func newNode(sim *simulation, name string) *node {
	sim.t.Helper()
	n := &node{sim: sim, name: name, label: name, engine: newEngine()}
	out := sim.hub.serve(&request{
		method: http.MethodPost, path: "/api/v1/nodes", header: operatorHeader(), body: encode(hubv1.NodeRegistration{NodeID: name}),
	})
	n.install()
	n.enroll(out)
	return n
}

func encode(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(err) // unreachable for the model's types
	}
	return b
}

func decode[T any](sim *simulation, body []byte) T {
	sim.t.Helper()
	var v T
	if err := json.Unmarshal(body, &v); err != nil {
		sim.t.Fatalf("decode %s: %v", body, err)
	}
	return v
}

func (n *node) close() { _ = n.store.Close() }

// install gives the node an empty disk.
func (n *node) install() {
	n.disks++
	n.path = filepath.Join(n.sim.dir, fmt.Sprintf("%s-%d.db", n.label, n.disks))
	n.store = openStore(n.sim, n.path, agent.Kinds())
	n.boot()
}

// now returns the node's clock, which stops while the machine is suspended.
func (n *node) now() time.Time { return n.sim.monotonic().Add(-n.suspended) }

func (n *node) clock() time.Duration { return n.sim.elapsed - n.suspended }

// boot starts the agent, as after a crash: the engine's runs are still there.
func (n *node) boot() {
	n.sim.t.Helper()
	full := n.store.Full
	// A real agent waits for disk space before it starts.
	n.store.Dead, n.store.Writes, n.store.Full = false, 0, false
	core, err := agent.OpenCore(ctx, agent.CoreConfig{
		Store: n.store, Now: n.now, Rand: func() float64 { return 0.5 }, NewID: func() string { return n.sim.id("n") },
	})
	n.store.Full = full
	if err != nil {
		n.sim.t.Fatalf("%s: open the core: %v", n.label, err)
	}
	n.core, n.pending, n.calls, n.token, n.challenge = core, nil, map[string]*call{}, "", ""
}

// crash kills and restarts the agent.
func (n *node) crash() {
	n.sim.t.Helper()
	n.boot()
	n.sim.logf("%s: agent restarted as boot %d", n.label, n.core.Boot().Seq)
}

// reopen is like crash, but also reopens the database.
func (n *node) reopen() {
	full := n.store.Full
	n.close()
	n.store = openStore(n.sim, n.path, agent.Kinds())
	n.store.Full = full
	n.boot()
	n.sim.logf("%s: agent restarted as boot %d and reopened its database", n.label, n.core.Boot().Seq)
}

func (n *node) restartIfDead() {
	if n.store.Dead {
		n.sim.logf("%s: the agent died at a write", n.label)
		n.crash()
	}
}

// clean kills the runs left by earlier boots.
func (n *node) clean() {
	n.sim.t.Helper()
	for _, token := range n.core.Leftovers() {
		delete(n.engine.runs, token)
	}
	if err := n.core.Cleaned(ctx); err != nil || n.store.Dead {
		return
	}
	for _, r := range n.engine.runs {
		if r.core != n.core {
			n.sim.t.Fatalf("%s: run %s of %s was leaked", n.label, r.token, r.stream)
		}
	}
}

// enroll enrolls the agent with a new key and the token in registered.
func (n *node) enroll(registered *result) {
	n.sim.t.Helper()
	if registered.status != http.StatusCreated {
		n.sim.t.Fatalf("register %s: %d %s", n.name, registered.status, registered.body)
	}
	token := decode[hubv1.NodeEnrollment](n.sim, registered.body).EnrollmentToken
	public, key, err := ed25519.GenerateKey(nil)
	if err != nil {
		n.sim.t.Fatalf("generate key: %v", err)
	}
	boot := n.core.Boot()
	out := n.sim.hub.serve(&request{method: http.MethodPost, path: "/agent/v1/enroll", body: encode(agentv1.EnrollRequest{
		NodeID: n.name, EnrollmentToken: token, ProtocolVersion: agentv1.ProtocolVersion, AgentVersion: "1.0.0",
		PublicKey: base64.StdEncoding.EncodeToString(public), Capabilities: []string{"process"}, BootID: boot.ID, BootSeq: boot.Seq,
	})})
	if out.status != http.StatusOK {
		n.sim.t.Fatalf("enroll %s: %d %s", n.name, out.status, out.body)
	}
	resp := decode[agentv1.EnrollResponse](n.sim, out.body)
	n.key, n.refresh, n.token, n.unenrolled, n.challenge = key, resp.RefreshCredential, resp.SessionToken, false, ""
	n.calls = map[string]*call{}
	n.sim.oracle.enrolled(n.name)
}

// reenroll enrolls the node again with a new token.
func (n *node) reenroll() {
	n.sim.t.Helper()
	n.sim.logf("%s is re-enrolled", n.label)
	n.core.RequireFull()
	n.enroll(n.sim.hub.serve(&request{method: http.MethodPost, path: "/api/v1/nodes/" + n.name + "/enrollment", header: operatorHeader()}))
}

// wipe erases the disk and kills all runs.
func (n *node) wipe() {
	n.sim.logf("%s loses its disk", n.label)
	n.close()
	n.engine.runs = map[string]*run{}
	n.sim.oracle.wiped(n)
	n.install()
	n.reenroll()
}

// send sends a request unless one of the same kind is outstanding.
func (n *node) send(c *call) {
	if n.calls[c.kind] != nil {
		return
	}
	c.node, c.core, c.sent = n, n.core, int64(n.clock())
	n.calls[c.kind] = c
	n.sim.send(packet{call: c})
}

func (c *call) String() string {
	s := fmt.Sprintf("%s of %s (boot %d)", c.kind, c.node.label, c.core.Boot().Seq)
	if c.report != nil {
		s += " " + formatReport(c.report)
	}
	return s
}

func formatReport(r *agentv1.Report) string {
	s := fmt.Sprintf("#%d", r.ReportSeq)
	if r.Full {
		s += " full"
	}
	for _, st := range r.Streams {
		s += fmt.Sprintf(" [%s %s gen %d %s", st.StreamID, st.State, st.Generation, st.ConfigVersion)
		if len(st.CompletedActions)+len(st.InterruptedActions) > 0 {
			s += fmt.Sprintf(" done %v interrupted %v", st.CompletedActions, st.InterruptedActions)
		}
		if st.Error != nil {
			s += " " + st.Error.Code
		}
		s += "]"
	}
	for _, a := range r.Attempts {
		s += fmt.Sprintf(" {%s %s", a.AttemptID, a.State)
		if a.Failure != nil {
			s += " " + a.Failure.Code
		}
		s += "}"
	}
	return s
}

func (n *node) authorized() map[string]string {
	return map[string]string{"Authorization": "Bearer " + n.token}
}

// timeOut abandons overdue requests.
func (n *node) timeOut() {
	for kind, c := range n.calls {
		if n.clock()-time.Duration(c.sent) >= requestTimeout {
			delete(n.calls, kind)
			if c.version != "" {
				n.fetched(c, nil)
			}
		}
	}
}

// sendRequests sends the session request, report and poll that are due.
func (n *node) sendRequests() {
	n.sim.t.Helper()
	n.timeOut()
	switch {
	case n.unenrolled:
		return
	case n.token == "":
		n.send(n.session())
		return
	}
	if n.calls["report"] == nil && (n.core.Dirty() || n.clock()-n.reportedAt >= agentv1.HeartbeatInterval) {
		n.send(n.report())
	}
	n.send(&call{kind: "poll", request: &request{method: http.MethodGet, path: "/agent/v1/commands", header: n.authorized()}})
}

func (n *node) session() *call {
	boot := n.core.Boot()
	in := agentv1.SessionRequest{
		NodeID: n.name, RefreshCredential: n.refresh, BootID: boot.ID, BootSeq: boot.Seq,
		ProtocolVersion: agentv1.ProtocolVersion, AgentVersion: "1.0.0", Capabilities: []string{"process"},
	}
	if n.challenge != "" {
		in.Challenge = n.challenge
		in.Signature = base64.StdEncoding.EncodeToString(ed25519.Sign(n.key, agentv1.SessionStatement(n.name, boot.ID, n.challenge)))
	}
	return &call{kind: "session", request: &request{method: http.MethodPost, path: "/agent/v1/session", body: encode(in)}}
}

func (n *node) report() *call {
	heartbeat := n.clock()-n.reportedAt >= agentv1.HeartbeatInterval
	n.reportedAt = n.clock()
	r := n.core.Report(heartbeat, func(string) *hubv1.Metrics { return &hubv1.Metrics{} })
	c := &call{kind: "report", report: &r, engineState: map[string]engineState{}}
	for _, s := range r.Streams {
		c.engineState[s.StreamID] = n.engineState(s.StreamID)
	}
	c.request = &request{method: http.MethodPost, path: "/agent/v1/reports", header: n.authorized(), body: encode(r)}
	return c
}

func (n *node) fetch(e agent.Effect) {
	c := &call{
		kind: "content " + e.ConfigVersion + " " + e.Digest, version: e.ConfigVersion, digest: e.Digest,
		request: &request{method: http.MethodGet, path: "/agent/v1/config-versions/" + e.ConfigVersion, header: n.authorized()},
	}
	if n.token == "" {
		n.fetched(c, nil)
		return
	}
	n.send(c)
}

// fetched passes the result of a config fetch to the core. content is nil on failure.
func (n *node) fetched(c *call, content *agentv1.ConfigContent) {
	var why *hubv1.Failure
	if content == nil {
		why = &hubv1.Failure{Class: hubv1.ClassTransient, Code: "config_unavailable", Message: "no response from the hub"}
	}
	n.core.Fetched(ctx, c.version, c.digest, content, why)
}

// handleResponse processes a response if this boot is still waiting for it.
func (n *node) handleResponse(c *call, out *result) {
	n.sim.t.Helper()
	if n.core != c.core || n.calls[c.kind] != c {
		return
	}
	delete(n.calls, c.kind)
	if !out.ok() {
		n.handleError(c, out)
		return
	}
	switch {
	case c.kind == "session":
		n.token, n.challenge = decode[agentv1.Session](n.sim, out.body).SessionToken, ""
	case c.report != nil:
		n.core.Reported(*c.report, decode[agentv1.ReportResponse](n.sim, out.body))
	case c.version != "":
		content := decode[agentv1.ConfigContent](n.sim, out.body)
		n.fetched(c, &content)
	default:
		n.handleCommands(decode[agentv1.Commands](n.sim, out.body))
	}
}

func (n *node) handleCommands(in agentv1.Commands) {
	n.sim.t.Helper()
	if in.FullRequired {
		n.core.RequireFull()
	}
	if len(in.Commands) == 0 {
		return
	}
	err := n.core.Accept(ctx, in.Commands, n.now())
	for _, c := range in.Commands {
		n.sim.logf("%s: accepts %s: %s gen %d %s %s %s: %v", n.label, c.AttemptID, c.StreamID, c.Generation, c.State, c.ConfigVersion, c.ActionID, err)
	}
}

// handleError mirrors the real agent's handling of error codes.
func (n *node) handleError(c *call, out *result) {
	switch {
	case c.version == "":
	case out.code() == hubv1.CodeNotFound || out.code() == hubv1.CodeForbidden:
		missing := &hubv1.Failure{Class: hubv1.ClassPermanent, Code: "config_missing", Message: "not available to this node"}
		n.core.Fetched(ctx, c.version, c.digest, nil, missing)
	default:
		n.fetched(c, nil)
	}
	switch out.code() {
	case agentv1.CodeChallenge:
		var details struct{ Details struct{ Challenge string } }
		_ = json.Unmarshal(out.body, &details)
		n.challenge = details.Details.Challenge
	case agentv1.CodeStaleReport:
		var details struct{ Details agentv1.Cursor }
		_ = json.Unmarshal(out.body, &details)
		if n.core.Stale(details.Details.BootSeq, details.Details.ReportSeq) {
			n.conflicts++
		}
	case agentv1.CodeFullReportRequired:
		n.core.RequireFull()
	case agentv1.CodeNotEnrolled, agentv1.CodeNodeReplaced, agentv1.CodeNodeDeleted:
		n.unenrolled, n.token = true, ""
	case agentv1.CodeSessionSuperseded, agentv1.CodeIdentityConflict:
		n.conflicts++
		n.token, n.challenge = "", ""
	case agentv1.CodeSessionExpired, hubv1.CodeUnauthorized:
		n.token, n.challenge = "", ""
	}
}

// plan checks and queues the core's next effects.
func (n *node) plan() {
	n.sim.t.Helper()
	effects, _ := n.core.Effects(ctx)
	if n.store.Dead {
		return // crashed before executing any effect
	}
	for _, e := range effects {
		n.sim.oracle.effect(n, e)
		if e.Kind == agent.EffectStart {
			n.sim.logf("%s: starts %s gen %d with %s", n.label, e.Stream, e.Generation, e.ConfigVersion)
			n.engine.runs[e.Token] = &run{
				stream: e.Stream, token: e.Token, version: e.ConfigVersion, digest: digestOf(e.Content),
				behavior: behaviorOf(e.Content), core: n.core,
			}
		}
		if e.Kind == agent.EffectStop {
			n.sim.logf("%s: stops %s gen %d (final %v)", n.label, e.Stream, e.Generation, e.Final)
		}
	}
	n.pending = append(n.pending, effects...)
}

// engineState is what actually runs for a stream, regardless of what is reported.
type engineState struct {
	// live holds the digests of the ready runs. pending counts the other runs.
	live    []string
	pending int
}

func (n *node) engineState(stream string) engineState {
	var t engineState
	for _, token := range n.engine.tokens(n.core) {
		r := n.engine.runs[token]
		switch {
		case r.stream != stream:
		case r.ready && !r.stopping:
			t.live = append(t.live, r.digest)
		default:
			t.pending++
		}
	}
	return t
}

// settle runs the node until it can make no more progress without the hub.
func (n *node) settle() {
	n.sim.t.Helper()
	for range 200 {
		n.plan()
		n.restartIfDead()
		moved := len(n.pending) > 0
		for len(n.pending) > 0 {
			n.act(0)
			n.restartIfDead()
		}
		for _, token := range n.engine.tokens(n.core) {
			if r := n.engine.runs[token]; r != nil && r.core == n.core {
				moved = n.progress(r) || moved
				n.restartIfDead()
			}
		}
		if !moved {
			return
		}
	}
	n.sim.t.Fatalf("%s did not settle", n.label)
}

// exchange performs one fault-free round trip with the hub.
func (n *node) exchange() {
	n.sim.t.Helper()
	for range 2 { // a session takes two requests
		n.sendRequests()
		n.sim.flush(n)
		if n.token != "" {
			break
		}
	}
	n.sendRequests()
	n.sim.flush(n)
	n.restartIfDead()
}

// flush delivers all of a node's requests and responses.
func (sim *simulation) flush(n *node) {
	sim.t.Helper()
	for {
		i := slices.IndexFunc(sim.network.toHub, func(p packet) bool { return p.call != nil && p.call.node == n })
		if i < 0 {
			break
		}
		sim.deliver(i, false)
		sim.check()
	}
	for {
		i := slices.IndexFunc(sim.network.toNode, func(a response) bool { return a.call.node == n })
		if i < 0 {
			return
		}
		sim.deliverResponse(i)
		n.restartIfDead()
	}
}
