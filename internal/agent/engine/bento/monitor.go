package bento

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/warpstreamlabs/bento/public/service"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/bento/flow"
)

// maxErrorText is the maximum length of a component's error in bytes.
const maxErrorText = 400

// monitor observes the components of a pipeline. It is Bento's metrics exporter, and learns of a
// component when the component creates its counters.
type monitor struct {
	topology     *topology
	instrumented *instrumentation
	gate         *flow.Gate
	redact       func(string) string
	// changed is signaled by events that should be reported without delay.
	changed chan struct{}
	// failed receives failures from which Bento does not recover.
	failed chan *hubv1.Failure
	// done ends the probes.
	done <-chan struct{}
	// unrequested counts the messages that arrive only because of an earlier version's subscription. They
	// do not count as received, so that a version with a wrong topic does not appear to work.
	unrequested atomic.Int64
	// received keeps that count from going down while such a message is between the two counters.
	received atomic.Int64
	// failedProcessor is the processor that has counted the latest error.
	failedProcessor atomic.Pointer[component]
	// lost is the latest loss at an input.
	lost atomic.Pointer[loss]

	mu         sync.RWMutex
	components map[string]*component
}

func newMonitor(t *topology, in *instrumentation, redact func(string) string, done <-chan struct{}) *monitor {
	m := &monitor{
		topology: t, instrumented: in, redact: redact, done: done, components: map[string]*component{},
		changed: make(chan struct{}, 1), failed: make(chan *hubv1.Failure, 1),
	}
	m.gate = flow.NewGate(in.gate, m)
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
		c = &component{description: m.topology.lookup(kind, path, label), hidesContent: m.hidesContent()}
		m.components[key] = c
		if c.probeable() {
			go m.keepProbing(c)
		}
	}
	return c
}

// keepProbing probes the servers of c until m.done is closed.
func (m *monitor) keepProbing(c *component) {
	p := prober{target: c.target, login: c.login}
	tick := time.NewTicker(probePeriod)
	defer tick.Stop()
	var messages int64
	for {
		if h, _ := c.health(); h.Messages != messages {
			// A real connection resets MySQL's count of connection errors.
			messages = h.Messages
			p.dialed = false
			p.loggedInAt = time.Now()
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
	var connector *flow.Fault
	for _, c := range m.sorted() {
		h, f := c.health()
		h.LastError = m.statusText(h.LastError)
		s.Components = append(s.Components, h)
		s.Errors += h.Errors
		switch c.kind {
		case kindInput:
			s.Input += h.Messages
		case kindOutput:
			s.Output += h.Messages
		}
		if f.code != "" && !f.handled && connector == nil {
			connector = &flow.Fault{Code: f.code, Stage: c.name(), Cause: f.cause}
		}
	}
	s.Health.Delivered = s.Output > 0
	m.addFlow(&s, connector)
	return s
}

// incomplete returns a failure if an input ended because of an error, an output lost a message, or
// messages had uncaught errors. Bento takes all of these for success. The failure is permanent, because another run would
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
	if f := m.gate.Status().Incomplete; f != nil {
		return &hubv1.Failure{Class: hubv1.ClassPermanent, Code: f.Code, Message: f.Stage + ": " + m.withoutContent(f.Cause)}
	}
	if m.gate.Durable() || m.instrumented.gate.DeadLetters != nil {
		return nil // failed writes were retried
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
func errorText(redact func(string) string, text string) string {
	text = redact(text)
	if len(text) > maxErrorText {
		text = text[:maxErrorText/2] + "..." + text[len(text)-maxErrorText/2+len("..."):]
	}
	return strings.ToValidUTF8(text, "")
}

// observedMetrics are the metrics of Bento that the monitor uses.
var observedMetrics = []string{
	"input_received", "input_connection_up", "input_connection_failed", "input_connection_lost",
	"output_sent", "output_error", "output_connection_up", "output_connection_failed", "output_connection_lost",
	"processor_received", "processor_sent", "processor_error", "processor_latency_ns", "input_latency_ns",
}

// owner returns the component that a metric belongs to, or nil if it is not one of the user's.
func (m *monitor) owner(metric string, keys, values []string) *component {
	path, label := slices.Index(keys, "path"), slices.Index(keys, "label")
	if path < 0 || label < 0 || !slices.Contains(observedMetrics, metric) || strings.HasPrefix(values[label], flow.InternalLabel) {
		return nil
	}
	kind, _, _ := strings.Cut(metric, "_")
	return m.register(kind, strings.TrimPrefix(values[path], "root."), values[label])
}

// NewCounterCtor implements service.MetricsExporter.
func (m *monitor) NewCounterCtor(metric string, keys ...string) service.MetricsExporterCounterCtor {
	_, name, _ := strings.Cut(metric, "_")
	return func(values ...string) service.MetricsExporterCounter {
		c := m.owner(metric, keys, values)
		if c == nil {
			return discard{}
		}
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
	if c.name == "error" && c.component.kind == kindProcessor {
		c.monitor.failedProcessor.Store(c.component)
	}
	if c.name == "error" && c.component.reconnectsInVain() {
		// Bento logs in again as soon as this call returns, which would flood the database.
		select {
		case <-time.After(loginPause):
		case <-c.monitor.done:
		}
	}
	c.first.Do(c.monitor.notify)
}

type discard struct{}

func (discard) Incr(int64)   {}
func (discard) Set(int64)    {}
func (discard) Timing(int64) {}

// NewTimerCtor implements service.MetricsExporter.
func (m *monitor) NewTimerCtor(metric string, keys ...string) service.MetricsExporterTimerCtor {
	return func(values ...string) service.MetricsExporterTimer {
		if c := m.owner(metric, keys, values); c != nil {
			return c
		}
		return discard{}
	}
}

// NewGaugeCtor implements service.MetricsExporter.
func (*monitor) NewGaugeCtor(string, ...string) service.MetricsExporterGaugeCtor {
	return func(...string) service.MetricsExporterGauge { return discard{} }
}

// Close implements service.MetricsExporter.
func (*monitor) Close(context.Context) error { return nil }
