package bento

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/warpstreamlabs/bento/public/service"

	hubv1 "freehold.dev/freehold/api/hub"
)

// maxErrorText is the maximum length of a component's error in bytes.
const maxErrorText = 400

// monitor observes the components of a pipeline. It is Bento's metrics exporter, and learns of a
// component when the component creates its counters.
type monitor struct {
	topology *topology
	redact   func(string) string
	// changed is signaled by events that should be reported without delay.
	changed chan struct{}
	// failed receives failures from which Bento does not recover.
	failed chan *hubv1.Failure
	// done ends the probes.
	done <-chan struct{}

	mu         sync.RWMutex
	components map[string]*component
}

func newMonitor(t *topology, redact func(string) string, done <-chan struct{}) *monitor {
	m := &monitor{
		topology: t, redact: redact, done: done, components: map[string]*component{},
		changed: make(chan struct{}, 1), failed: make(chan *hubv1.Failure, 1),
	}
	// The kafka output connects before it creates its counters, which can take minutes.
	for key, d := range t.endpoints {
		if d.kind == kindOutput {
			m.register(d.kind, d.path, key)
		}
	}
	return m
}

func (m *monitor) notify() {
	select {
	case m.changed <- struct{}{}:
	default:
	}
}

// fail ends the run, unless f is nil.
func (m *monitor) fail(f *hubv1.Failure) {
	if f == nil {
		return
	}
	select {
	case m.failed <- f:
	default:
	}
}

// find returns the component with Bento's path and label, or nil.
func (m *monitor) find(path, label string) *component {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.components[componentKey(path, label)]
}

func (m *monitor) register(kind, path, label string) *component {
	m.mu.Lock()
	defer m.mu.Unlock()
	key := componentKey(path, label)
	c := m.components[key]
	if c == nil {
		c = &component{description: m.topology.lookup(kind, path, label)}
		m.components[key] = c
		if len(c.target.addresses) > 0 {
			go m.keepProbing(c)
		}
	}
	return c
}

// keepProbing probes the servers of c until m.done is closed.
func (m *monitor) keepProbing(c *component) {
	p := prober{target: c.target}
	tick := time.NewTicker(probePeriod)
	defer tick.Stop()
	var messages int64
	for {
		if h, _ := c.health(); h.Messages != messages {
			// A real connection resets MySQL's count of connection errors.
			messages = h.Messages
			p.dialed = false
		}
		if c.needsProbe() {
			c.probed(p.check(context.Background()))
			m.notify()
			m.fail(c.abandoned())
		}
		select {
		case <-tick.C:
		case <-m.done:
			return
		}
	}
}

func (m *monitor) sorted() []*component {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return slices.SortedFunc(maps.Values(m.components), func(a, b *component) int {
		return cmp.Or(cmp.Compare(a.path, b.path), cmp.Compare(a.label, b.label))
	})
}

// read returns a status with the current health, counters and components.
func (m *monitor) read() (s status) {
	for _, c := range m.sorted() {
		h, f := c.health()
		h.LastError = m.errorText(h.LastError)
		s.Components = append(s.Components, h)
		s.Errors += h.Errors
		switch c.kind {
		case kindInput:
			s.Input += h.Messages
		case kindOutput:
			s.Output += h.Messages
		}
		if f.code != "" && !f.handled && s.Health.Problem == nil {
			s.Health.Problem = &hubv1.Failure{Class: hubv1.ClassTransient, Code: f.code, Message: m.errorText(c.name() + ": " + f.cause)}
		}
	}
	s.Health.Delivered = s.Output > 0
	if !s.Health.Delivered && s.Health.Problem == nil {
		s.Health.Problem = m.rejectsAll(s.Input)
	}
	return s
}

// rejectsAll returns a problem if one component has caused all the received messages to be rejected.
// Rejecting only some messages is not a problem, because the config asks for it.
func (m *monitor) rejectsAll(received int64) *hubv1.Failure {
	components := m.sorted()
	rejectErrored := lookup(lookup(m.topology.root, kindOutput), "reject_errored") != nil &&
		!slices.ContainsFunc(components, func(c *component) bool { return c.typ == "catch" })
	for _, c := range components {
		h, _ := c.health()
		rejectOutput := c.typ == "reject" && !c.handling.fallback && !c.handling.drops(h.LastError)
		rejectingProcessor := c.kind == kindProcessor && rejectErrored
		allFailed := received >= fallbackFailures && h.Errors >= received
		recent := h.LastErrorAt != nil && time.Since(*h.LastErrorAt) < forgetAfter
		if (rejectOutput || rejectingProcessor) && allFailed && recent {
			message := m.errorText(c.name() + ": every message is rejected: " + h.LastError)
			return &hubv1.Failure{Class: hubv1.ClassTransient, Code: hubv1.CodeComponentFailing, Message: message}
		}
	}
	return nil
}

// incomplete returns a failure if an input ended because of an error, or an output lost a message.
// Bento does not distinguish either from success. The failure is permanent, because another run would
// repeat what was read.
func (m *monitor) incomplete() *hubv1.Failure {
	var inputEnd time.Time
	for _, c := range m.sorted() {
		c.mu.Lock()
		inputDisconnected := c.kind == kindInput && c.connectFailed
		failed := c.readFailed || inputDisconnected
		cause := c.lastError
		if c.closedAt.After(inputEnd) {
			inputEnd = c.closedAt
		}
		c.mu.Unlock()
		if failed {
			return &hubv1.Failure{Class: hubv1.ClassPermanent, Code: "input_failed", Message: c.name() + " ended early: " + cause}
		}
	}
	delivered := m.read().Health.Delivered
	for _, c := range m.sorted() {
		c.mu.Lock()
		lost, cause := c.lostMessage(inputEnd, delivered), c.lastError
		c.mu.Unlock()
		if lost {
			return &hubv1.Failure{Class: hubv1.ClassPermanent, Code: "output_failed", Message: c.name() + " did not deliver every message: " + cause}
		}
	}
	return nil
}

// errorText redacts text before it shortens it, since part of a secret would not be recognized. It
// cuts out the middle rather than the end, where Go errors have their cause.
func (m *monitor) errorText(text string) string {
	text = m.redact(text)
	if len(text) > maxErrorText {
		text = text[:maxErrorText/2] + "..." + text[len(text)-maxErrorText/2+len("..."):]
	}
	return strings.ToValidUTF8(text, "")
}

// observedCounters are the counters of Bento that the monitor uses.
var observedCounters = []string{
	"input_received", "input_connection_up", "input_connection_failed", "input_connection_lost",
	"output_sent", "output_error", "output_connection_up", "output_connection_failed", "output_connection_lost",
	"processor_sent", "processor_error",
}

// NewCounterCtor implements service.MetricsExporter.
func (m *monitor) NewCounterCtor(name string, keys ...string) service.MetricsExporterCounterCtor {
	path := slices.Index(keys, "path")
	label := slices.Index(keys, "label")
	if path < 0 || label < 0 || !slices.Contains(observedCounters, name) {
		return func(...string) service.MetricsExporterCounter { return discard{} }
	}
	kind, name, _ := strings.Cut(name, "_")
	return func(values ...string) service.MetricsExporterCounter {
		c := m.register(kind, strings.TrimPrefix(values[path], "root."), values[label])
		if name == "connection_up" {
			// The component is about to connect. Counting a lost connection marks it as connecting.
			c.count("connection_lost", 1)
		}
		return &counter{monitor: m, component: c, name: name}
	}
}

type counter struct {
	monitor   *monitor
	component *component
	name      string
	first     sync.Once
}

func (c *counter) Incr(n int64) {
	c.component.count(c.name, n)
	c.first.Do(c.monitor.notify)
}

type discard struct{}

func (discard) Incr(int64)   {}
func (discard) Set(int64)    {}
func (discard) Timing(int64) {}

// NewTimerCtor implements service.MetricsExporter.
func (*monitor) NewTimerCtor(string, ...string) service.MetricsExporterTimerCtor {
	return func(...string) service.MetricsExporterTimer { return discard{} }
}

// NewGaugeCtor implements service.MetricsExporter.
func (*monitor) NewGaugeCtor(string, ...string) service.MetricsExporterGaugeCtor {
	return func(...string) service.MetricsExporterGauge { return discard{} }
}

// Close implements service.MetricsExporter.
func (*monitor) Close(context.Context) error { return nil }
