package agent

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/process"
	"freehold.dev/freehold/internal/agent/secrets"
)

// references records the secrets, variables and limits that a run started with. The engine's lookups
// fill it in before the run's first process starts, and it is read-only from then on.
//
// Its JSON form lets the next agent take over the run. It contains secret values, so it must stay
// in memory. Values are bytes because JSON strings do not preserve invalid UTF-8.
type references struct {
	Secrets   map[string][]byte `json:"secrets,omitempty"`
	Variables map[string]lookup `json:"variables,omitempty"`
	// Requested holds the limits in the stream's own config, and Enforced those in effect.
	Requested engine.Limits `json:"requested,omitzero"`
	Enforced  engine.Limits `json:"enforced,omitzero"`
}

// lookup is the result of looking up a variable.
type lookup struct {
	Value   []byte `json:"value,omitempty"`
	Defined bool   `json:"defined,omitempty"`
}

// provide sets the secrets, variables and limits of s, and returns the record of their use.
func (d *driver) provide(e Effect, s *engine.Spec) *references {
	c := d.node.settings()
	r := &references{Secrets: map[string][]byte{}, Variables: map[string]lookup{}}
	s.Secret = secrets.Limit(d.redactor.Track(func(name string) (string, error) {
		if known, ok := r.Secrets[name]; ok {
			return string(known), nil // one run never sees two values
		}
		value, err := d.node.secret(name)
		if err == nil {
			r.Secrets[name] = []byte(value)
		}
		return value, err
	}))
	s.Variable = func(name string) (string, bool) {
		value, defined := c.Variable(name, d.node.config.Environment)
		r.Variables[name] = lookup{[]byte(value), defined}
		return value, defined
	}
	s.Exported = slices.Sorted(maps.Keys(c.Variables))
	s.Limits = c.EngineLimits()
	if e.Engine == hubv1.EngineProcess {
		content, _ := process.Parse(e.Content) // the engine reports errors
		r.Requested = content.Limits.Engine()
	}
	if d.node.config.limitsErr == nil {
		r.Enforced = r.Requested.Min(s.Limits)
	}
	return r
}

// redactWith makes redactor remove the secrets of a run that an earlier agent started.
func (r *references) redactWith(redactor *secrets.Redactor) {
	for _, value := range r.Secrets {
		redactor.Add(string(value))
	}
}

// conditionLoop keeps the conditions of all runs current. It polls, because secret files can be
// behind symbolic links or on file systems that do not report changes.
func (a *agent) conditionLoop(ctx context.Context) {
	interval := a.config.Network.Heartbeat / 3
	for ctx.Err() == nil {
		a.driver.updateConditions()
		a.wakeReporter()
		wait(ctx, interval/20) // limits the rate while many streams start
		waitUntil(ctx, time.Now().Add(interval), a.recheck)
	}
}

// streamsChanged wakes the loops that depend on the state of the streams.
func (a *agent) streamsChanged() {
	select {
	case a.recheck <- struct{}{}:
	default:
	}
	a.wakeReporter()
}

func (d *driver) updateConditions() {
	// Adopted runs must not be compared with the defaults that apply until the node configuration
	// has been restored.
	isStartingNodeConfig := func(s StreamStatus) bool {
		return s.StreamID == hubv1.NodeConfig && s.State == hubv1.StateStarting
	}
	if slices.ContainsFunc(d.core.Streams(), isStartingNodeConfig) {
		return
	}
	d.mu.Lock()
	runs := maps.Clone(d.runs)
	d.mu.Unlock()
	for token, run := range runs {
		d.core.SetFlow(run.stream, token, run.flowIfFailing())
		d.core.SetConditions(run.stream, token, run.refs.conditions(run.stream, d.node))
	}
}

// flowIfFailing returns the run's message counts while its messages fail, and otherwise nil.
func (r *liveRun) flowIfFailing() *hubv1.Flow {
	r.mu.Lock()
	failing := aboutMessages(r.health.Problem)
	r.mu.Unlock()
	if !failing {
		return nil
	}
	return r.Metrics().Flow
}

// maxChanges limits the changes that one condition lists.
const maxChanges = 5

// conditions compares r with what the stream would get from the node now. The messages contain
// names, but never values.
func (r *references) conditions(stream string, node *nodeEngine) []hubv1.StreamCondition {
	var out []hubv1.StreamCondition
	changes := r.changes(node)
	want := r.Requested.Min(node.current.Load().EngineLimits())
	switch {
	case want == r.Enforced:
		// The limits in effect are up to date.
	case want != engine.Limits{} && node.config.limitsErr != nil:
		out = append(out, hubv1.StreamCondition{
			Type:    hubv1.ConditionLimitsNotEnforced,
			Message: fmt.Sprintf("cannot enforce %s: %v", describeLimits(want), node.config.limitsErr),
		})
	case stream != hubv1.NodeConfig:
		changes = append(changes, "the resource limits changed")
	}
	if more := len(changes) - maxChanges; more > 0 {
		changes = append(changes[:maxChanges], fmt.Sprintf("and %d more", more))
	}
	if len(changes) > 0 {
		out = append(out, hubv1.StreamCondition{
			Type: hubv1.ConditionRestartRequired, Message: "since the stream started, " + strings.Join(changes, "; "),
		})
	}
	return out
}

// changes describes the secrets and variables that no longer have the recorded values.
func (r *references) changes(node *nodeEngine) (changes []string) {
	for _, name := range slices.Sorted(maps.Keys(r.Secrets)) {
		if value, err := node.secret(name); err != nil {
			changes = append(changes, fmt.Sprintf("secret %q became unavailable, so a restart would fail (%v)", name, err))
		} else if value != string(r.Secrets[name]) {
			changes = append(changes, fmt.Sprintf("secret %q changed", name))
		}
	}
	c := node.settings()
	for _, name := range slices.Sorted(maps.Keys(r.Variables)) {
		switch value, defined := c.Variable(name, node.config.Environment); {
		case defined && !r.Variables[name].Defined:
			changes = append(changes, "variable "+name+" was set")
		case !defined && r.Variables[name].Defined:
			changes = append(changes, "variable "+name+" was unset")
		case value != string(r.Variables[name].Value):
			changes = append(changes, "variable "+name+" changed")
		}
	}
	return changes
}

func describeLimits(l engine.Limits) string {
	var parts []string
	if l.CPUMillicores > 0 {
		parts = append(parts, fmt.Sprintf("the CPU limit of %dm", l.CPUMillicores))
	}
	if l.MemoryMiB > 0 {
		parts = append(parts, fmt.Sprintf("the memory limit of %dMi", l.MemoryMiB))
	}
	return strings.Join(parts, " and ")
}
