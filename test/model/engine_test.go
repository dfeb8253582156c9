package model

import (
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"strings"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent"
)

// The first word of a config selects its behavior.
const (
	healthy      = "healthy"
	rejected     = "rejected"      // fails validation
	rejectedLate = "rejected-late" // starts, then exits with a config error
	fails        = "fails"         // until the faults stop
	slow         = "slow"          // not ready until the faults stop
	finishes     = "finishes"      // exits after becoming ready
)

func digestOf(content string) string {
	sum := sha256.Sum256([]byte(content))
	return "sha256:" + hex.EncodeToString(sum[:])
}

// run is a running pipeline, which the agent may have lost track of.
type run struct {
	stream, token, version, digest string
	behavior                       string
	core                           *agent.Core
	started, ready, stopping       bool
}

// engine runs the streams of a node. Its runs outlive the agent.
type engine struct {
	runs   map[string]*run
	healed bool
}

func newEngine() *engine { return &engine{runs: map[string]*run{}} }

// tokens returns the sorted tokens of the runs that core started.
func (e *engine) tokens(core *agent.Core) []string {
	var out []string
	for token, r := range e.runs {
		if r.core == core {
			out = append(out, token)
		}
	}
	slices.Sort(out)
	return out
}

func behaviorOf(content string) string {
	first, _, _ := strings.Cut(content, " ")
	return first
}

func invalidConfig() *hubv1.Failure {
	return &hubv1.Failure{Class: hubv1.ClassConfigRejected, Code: "invalid_config", Message: "rejected by the engine"}
}

// act executes the pending effect at index i.
func (n *node) act(i int) {
	n.sim.t.Helper()
	e := n.pending[i]
	n.pending = slices.Delete(n.pending, i, i+1)
	switch e.Kind {
	case agent.EffectFetch:
		n.fetch(e)
	case agent.EffectCheck:
		if behaviorOf(e.Content) == rejected {
			n.sim.logf("%s: engine rejects %s for %s", n.name, e.ConfigVersion, e.Stream)
			n.core.Checked(ctx, e.Stream, e.Token, invalidConfig())
			return
		}
		n.core.Checked(ctx, e.Stream, e.Token, nil)
	case agent.EffectStart:
		if behaviorOf(e.Content) == rejected {
			n.sim.logf("%s: engine cannot start %s with %s", n.name, e.Stream, e.ConfigVersion)
			delete(n.engine.runs, e.Token)
			n.core.Started(ctx, e.Stream, e.Token, invalidConfig())
			return
		}
		n.engine.runs[e.Token].started = true
		n.core.Started(ctx, e.Stream, e.Token, nil)
	case agent.EffectStop:
		if r := n.engine.runs[e.Token]; r != nil { // it may already have exited
			r.stopping = true
		}
	}
}

// progress advances a run by one step and reports whether anything happened.
func (n *node) progress(r *run) bool {
	n.sim.t.Helper()
	end := func(why *hubv1.Failure) bool {
		delete(n.engine.runs, r.token)
		n.sim.logf("%s: run of %s with %s ends: %v", n.name, r.stream, r.version, why)
		n.core.Ended(ctx, r.stream, r.token, why)
		return true
	}
	healed := n.engine.healed
	switch {
	case !r.started:
		return false
	case r.stopping:
		return end(nil)
	case r.behavior == rejectedLate:
		return end(invalidConfig())
	case r.behavior == fails && !healed:
		return end(&hubv1.Failure{Class: hubv1.ClassTransient, Code: "exit_status", Message: "exit status 1"})
	case r.behavior == slow && !healed:
		return false
	case r.behavior == finishes && r.ready:
		delete(n.engine.runs, r.token)
		n.sim.logf("%s: run of %s with %s completes", n.name, r.stream, r.version)
		n.core.Completed(ctx, r.stream, r.token, hubv1.Metrics{})
		return true
	case r.ready:
		return false
	}
	r.ready = true
	n.sim.logf("%s: run of %s with %s is ready", n.name, r.stream, r.version)
	n.core.Ready(ctx, r.stream, r.token)
	return true
}
