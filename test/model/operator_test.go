package model

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/idempotency"
	"freehold.dev/freehold/internal/kernel/store"
)

// target is the last accepted desired state of a stream.
type target struct {
	desired hubv1.Desired
	intent  string
}

// write is a mutation that an operator sends.
type write struct {
	method, path string
	body         any
	node, stream string
	// An empty state or version keeps the current value.
	state   hubv1.State
	version string
	restart bool
	// existing requires a declared stream. rollback leaves the version to the hub.
	existing, rollback bool
	// match is the If-Match generation, or -1 for none.
	match int64
	key   string
	// cancel is the intent to cancel.
	cancel string
}

func (p *write) String() string {
	s := fmt.Sprintf("%s %s", p.method, strings.TrimPrefix(p.path, "/api/v1/"))
	if p.state != "" || p.version != "" {
		s += fmt.Sprintf(" %s %s", p.state, p.version)
	}
	if p.match >= 0 {
		s += fmt.Sprintf(" If-Match %d", p.match)
	}
	if p.key != "" {
		s += " key " + p.key
	}
	return s
}

func (p *write) request() *request {
	r := &request{method: p.method, path: p.path, header: operatorHeader()}
	if p.body != nil {
		r.body = encode(p.body)
	}
	if p.match >= 0 {
		r.header["If-Match"] = hubv1.ETag(p.match)
	}
	if p.key != "" {
		r.header[idempotency.Header] = p.key
	}
	return r
}

// storedResponse is the response that a retry must get. out is nil if the hub crashed before
// sending it.
type storedResponse struct {
	out *result
	at  time.Time
}

// operator sends mutations and tracks their expected effects.
type operator struct {
	sim     *simulation
	targets map[string]target
	// contents maps config versions to their content.
	contents map[string]string
	// healthyVersions are the versions that run without failing.
	healthyVersions []string
	responses       map[string]storedResponse
	writes          []*write
	cancels         map[string]bool
}

func newOperator(sim *simulation) *operator {
	return &operator{sim: sim, targets: map[string]target{}, contents: map[string]string{}, responses: map[string]storedResponse{}, cancels: map[string]bool{}}
}

func (o *operator) publishAll() {
	for _, behavior := range []string{healthy, healthy, rejected, rejectedLate, fails, slow, finishes} {
		o.publish(behavior)
	}
}

// publish creates a config version with unique content.
func (o *operator) publish(behavior string) string {
	o.sim.t.Helper()
	content := o.sim.id(behavior + " ")
	out := o.sim.hub.serve(&request{
		method: http.MethodPost, path: "/api/v1/config-versions", header: operatorHeader(),
		body: encode(hubv1.ConfigContent{Engine: hubv1.EngineProcess, Content: content}),
	})
	switch {
	case out.died || o.sim.hub.store.Full:
		o.readConfigs()
		return ""
	case out.status != http.StatusCreated:
		o.sim.t.Fatalf("publish: %d %s", out.status, out.body)
	}
	version := decode[hubv1.ConfigPublished](o.sim, out.body).ConfigVersion
	o.sim.logf("operator: %s is %q", version, content)
	o.readConfigs()
	return version
}

// readConfigs reloads the config versions from the hub.
func (o *operator) readConfigs() {
	clear(o.contents)
	o.healthyVersions = nil
	for _, c := range get[meta.Page[hubv1.ConfigVersion]](o.sim, "/api/v1/config-versions?page_size=100").Items {
		full := get[hubv1.ConfigVersion](o.sim, "/api/v1/config-versions/"+c.ConfigVersion)
		o.contents[c.ConfigVersion] = full.Content
		if behaviorOf(full.Content) == healthy {
			o.healthyVersions = append(o.healthyVersions, c.ConfigVersion)
		}
	}
	slices.Sort(o.healthyVersions)
}

func (o *operator) versions() []string { return slices.Sorted(maps.Keys(o.contents)) }

func (o *operator) put(node, stream string, state hubv1.State, version string) *write {
	return &write{
		method: http.MethodPut, path: streamPath(node, stream) + "/desired-state", node: node, stream: stream, state: state, version: version,
		body: hubv1.DesiredState{State: state, ConfigVersion: version}, match: -1,
	}
}

func (o *operator) restart(node, stream string) *write {
	return &write{method: http.MethodPost, path: streamPath(node, stream) + "/actions/restart", node: node, stream: stream, restart: true, match: -1}
}

func streamPath(node, stream string) string { return "/api/v1/nodes/" + node + "/streams/" + stream }

// do sends a write, bypassing the simulated network.
func (o *operator) do(p *write) *result {
	o.sim.t.Helper()
	out := o.serve(p)
	o.sim.check()
	return out
}

// serve serves a write and checks the response.
func (o *operator) serve(p *write) *result {
	o.sim.t.Helper()
	sim := o.sim
	allowed, current, full := o.expectedErrors(p), o.current(p), sim.hub.store.Full
	at := sim.hub.now()
	out := sim.hub.serve(p.request())
	sim.logf("hub: operator: %s: %s %s", p, out, generationOf(out))
	if k, again := o.responses[p.key]; p.key != "" && again && at.Sub(k.at) < idempotency.TTL {
		o.checkReplay(p, k, out, full)
		return out
	}
	switch {
	case out.done() && p.cancel != "":
		o.cancels[p.cancel] = true
	case out.done():
		o.recordAccepted(p, current, out)
	case out.died:
	case full:
		if out.status != http.StatusServiceUnavailable {
			sim.t.Fatalf("%s: got %s with a full disk, want 503", p, out)
		}
	case !slices.Contains(allowed, out.status):
		sim.t.Fatalf("%s: got %d %s, want one of %v", p, out.status, out.body, allowed)
	}
	if out.ok() && len(allowed) > 0 {
		sim.t.Fatalf("%s was accepted, want one of %v", p, allowed)
	}
	if p.key != "" && out.ok() {
		o.responses[p.key] = storedResponse{out, at}
	}
	if p.key != "" && out.died && out.committed {
		o.responses[p.key] = storedResponse{nil, at}
	}
	return out
}

func generationOf(out *result) string { return out.header.Get("ETag") }

// checkReplay checks the response to a retry.
func (o *operator) checkReplay(p *write, k storedResponse, out *result, full bool) {
	o.sim.t.Helper()
	switch {
	case out.died, full && out.status == http.StatusServiceUnavailable:
	case k.out == nil:
		if out.header.Get("Idempotency-Replayed") != "true" {
			o.sim.t.Fatalf("retry of committed %s was not replayed: %d %s", p, out.status, out.body)
		}
		o.responses[p.key] = storedResponse{out, k.at}
	case out.status != k.out.status || !bytes.Equal(out.body, k.out.body) || out.header.Get("ETag") != k.out.header.Get("ETag") ||
		out.header.Get("Idempotency-Replayed") != "true":
		o.sim.t.Fatalf("retry of %s: got %d %s, want %d %s", p, out.status, out.body, k.out.status, k.out.body)
	}
}

// expectedErrors returns the statuses with which the hub may reject p, or none if it must accept
// it.
func (o *operator) expectedErrors(p *write) []int {
	if p.cancel != "" {
		return o.expectedCancelErrors(p.cancel)
	}
	var out []int
	t, declared := o.targets[p.node+"/"+p.stream]
	if p.match >= 0 && p.match != t.desired.Generation {
		out = append(out, http.StatusPreconditionFailed)
	}
	if !declared && (p.restart || p.existing || p.rollback) {
		return append(out, http.StatusNotFound)
	}
	if declared && p.version == "" && p.state != hubv1.StateAbsent && o.nodeHasLostConfig(p) {
		return append(out, http.StatusConflict)
	}
	current := o.current(p)
	if p.restart && (current.State != hubv1.StateRunning || current.ConfigVersion == "") {
		out = append(out, http.StatusConflict)
	}
	if p.rollback && !o.canRollBack(p) {
		out = append(out, http.StatusConflict)
	}
	if version := p.version; !p.restart && !p.rollback {
		if version == "" {
			version = current.ConfigVersion
		}
		if o.contents[version] == "" && (p.state == hubv1.StateRunning || version != "") {
			out = append(out, http.StatusUnprocessableEntity)
		}
	}
	return out
}

// nodeHasLostConfig reports whether the node of p's stream has reported a config that a restore has
// made the hub forget.
func (o *operator) nodeHasLostConfig(p *write) (lost bool) {
	o.sim.hub.view(func(r store.Reader) error {
		s, err := hub.Streams.Get(r, hubv1.StreamName(p.node, p.stream))
		if err != nil || s.Status.Observed == nil {
			return err
		}
		desired, seen := s.Spec.Desired, s.Status.Observed
		otherConfig := desired.ConfigDigest != "" && seen.Target.ConfigDigest != "" && seen.Target.ConfigDigest != desired.ConfigDigest
		lost = otherConfig && seen.Generation >= desired.Generation && seen.Target.State != hubv1.StateAbsent
		return nil
	})
	return lost
}

// current returns the state and version that p's omitted fields default to: the desired ones or,
// if the latest intent was canceled, those that the node reported.
func (o *operator) current(p *write) hubv1.Desired {
	t, declared := o.targets[p.node+"/"+p.stream]
	if !declared {
		return hubv1.Desired{}
	}
	d := t.desired
	o.sim.hub.view(func(r store.Reader) error {
		s, err := hub.Streams.Get(r, hubv1.StreamName(p.node, p.stream))
		if err != nil || s.Status.IntentState != hubv1.IntentCanceled {
			return err
		}
		seen := cmp.Or(s.Status.Observed, &hubv1.Observed{State: hubv1.StateAbsent})
		d = hubv1.Desired{State: hubv1.StateRunning, ConfigVersion: s.Spec.LastHealthy}
		if seen.State == hubv1.StateStopped || seen.State == hubv1.StateAbsent {
			d.State = seen.State
		}
		if s.Spec.Assigned(seen.ConfigVersion) {
			d.ConfigVersion = seen.ConfigVersion
		}
		return nil
	})
	return d
}

func (o *operator) canRollBack(p *write) (can bool) {
	o.sim.hub.view(func(r store.Reader) error {
		s, err := hub.Streams.Get(r, hubv1.StreamName(p.node, p.stream))
		can = err == nil && s.Spec.RollbackTarget(s.Status.Observed) != ""
		return err
	})
	return can
}

func (o *operator) expectedCancelErrors(intent string) (out []int) {
	o.sim.hub.view(func(r store.Reader) error {
		i, err := hub.Operations.Get(r, intent)
		switch {
		case err != nil:
			out = []int{http.StatusNotFound}
		case i.Status.Ended():
			out = []int{http.StatusConflict}
		}
		return nil
	})
	return out
}

// recordAccepted checks and records a committed write.
func (o *operator) recordAccepted(p *write, current hubv1.Desired, out *result) {
	o.sim.t.Helper()
	name := p.node + "/" + p.stream
	before := o.targets[name]
	now := o.read(p.node, p.stream)
	want := hubv1.Desired{State: p.state, ConfigVersion: p.version, Generation: before.desired.Generation + 1, ActionID: now.desired.ActionID}
	if want.State == "" {
		if want.State = current.State; want.State == "" || want.State == hubv1.StateAbsent {
			want.State = hubv1.StateRunning
		}
	}
	if want.ConfigVersion == "" {
		want.ConfigVersion = current.ConfigVersion
	}
	if p.rollback {
		want.ConfigVersion = now.desired.ConfigVersion
	}
	if want.ConfigVersion != "" {
		want.ConfigDigest = digestOf(o.contents[want.ConfigVersion])
	}
	if o.sim.hub.restored && now.desired.Generation > want.Generation {
		want.Generation = now.desired.Generation // the node was ahead
	}
	if now.desired != want || p.restart != (want.ActionID != "") {
		o.sim.t.Fatalf("%s changed %+v to unexpected %+v", p, before.desired, now.desired)
	}
	if out.ok() {
		a := decode[hubv1.StreamAccepted](o.sim, out.body)
		if a.Generation != now.desired.Generation || a.IntentID != now.intent || a.DesiredState != want.State ||
			out.header.Get("ETag") != hubv1.ETag(a.Generation) || out.header.Get("Location") != "/api/v1/operations/"+a.IntentID {
			o.sim.t.Fatalf("%s: response %s, ETag %s, Location %s does not match %+v", p, out.body, out.header.Get("ETag"), out.header.Get("Location"), now)
		}
	}
	o.targets[name] = now
}

// read returns a stream's current target.
func (o *operator) read(node, stream string) target {
	o.sim.t.Helper()
	s := get[hubv1.Stream](o.sim, streamPath(node, stream))
	if s.Desired == nil {
		return target{}
	}
	return target{desired: *s.Desired, intent: s.IntentID}
}

// readAll reloads the expected state after a restore.
func (o *operator) readAll() {
	clear(o.targets)
	for _, n := range o.sim.nodes {
		for _, s := range get[meta.Page[hubv1.Stream]](o.sim, "/api/v1/nodes/"+n.name+"/streams?page_size=100").Items {
			if s.Desired != nil {
				o.targets[n.name+"/"+s.StreamID] = target{*s.Desired, s.IntentID}
			}
		}
	}
	o.readConfigs()
}
