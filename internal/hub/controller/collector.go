package controller

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"k8s.io/apimachinery/pkg/labels"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// countsTTL limits how often scrapes query the store.
	countsTTL      = 10 * time.Second
	collectTimeout = 5 * time.Second
)

var convergenceStates = []hubv1.ConvergenceState{
	hubv1.ConvergenceUnknown, hubv1.ConvergencePending, hubv1.ConvergenceApplying, hubv1.ConvergenceInSync, hubv1.ConvergenceDegraded, hubv1.ConvergenceBlocked,
}

var intentStates = []hubv1.IntentState{hubv1.IntentAccepted, hubv1.IntentConverging, hubv1.IntentRetrying, hubv1.IntentBlocked}

var presences = []hubv1.Presence{hubv1.PresencePending, hubv1.PresenceOnline, hubv1.PresenceOffline}

// collector computes the Hub's gauges at scrape time.
type collector struct {
	Config

	intents, convergence, nodes, conflicts, outbox, reportAge, polls *prometheus.Desc

	mu        sync.Mutex
	countedAt time.Time
	counted   counts
}

type counts struct {
	intents     map[hubv1.IntentState]int
	convergence map[hubv1.ConvergenceState]int
	nodes       map[hubv1.Presence]int
	conflicts   int
}

func newCollector(c Config) *collector {
	desc := func(name, help string, labels ...string) *prometheus.Desc {
		return prometheus.NewDesc(name, help, labels, nil)
	}
	return &collector{
		Config:      c,
		intents:     desc("freehold_hub_intents", "Intents that are in progress or blocked, by state.", "state"),
		convergence: desc("freehold_hub_streams", "Streams by convergence.", "convergence"),
		nodes:       desc("freehold_hub_nodes", "Nodes by presence.", "state"),
		conflicts:   desc("freehold_hub_identity_conflicts", "Nodes with the IdentityConflict condition."),
		outbox:      desc("freehold_hub_outbox_depth", "Intents waiting to be dispatched."),
		reportAge:   desc("freehold_hub_report_age_max_seconds", "Longest time since the last report among online nodes."),
		polls:       desc("freehold_hub_polls", "Open agent long polls on this server."),
	}
}

// Describe implements [prometheus.Collector].
func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{c.intents, c.convergence, c.nodes, c.conflicts, c.outbox, c.reportAge, c.polls} {
		ch <- d
	}
}

// Collect implements [prometheus.Collector].
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}
	gauge(c.polls, float64(c.Presence.Polls()))
	oldest := time.Duration(0)
	if ages := c.Presence.ReportAges(); len(ages) > 0 {
		oldest = slices.Max(ages)
	}
	gauge(c.reportAge, oldest.Seconds())
	n, ok := c.cachedCounts()
	if !ok {
		return
	}
	gauge(c.outbox, float64(n.intents[hubv1.IntentAccepted]+n.intents[hubv1.IntentRetrying]))
	for _, s := range intentStates {
		gauge(c.intents, float64(n.intents[s]), string(s))
	}
	for _, s := range convergenceStates {
		gauge(c.convergence, float64(n.convergence[s]), string(s))
	}
	for _, p := range presences {
		gauge(c.nodes, float64(n.nodes[p]), string(p))
	}
	gauge(c.conflicts, float64(n.conflicts))
}

func (c *collector) cachedCounts() (counts, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.Now()
	clockMovedBack := now.Before(c.countedAt)
	if c.countedAt.IsZero() || now.Sub(c.countedAt) >= countsTTL || clockMovedBack {
		ctx, cancel := context.WithTimeout(context.Background(), collectTimeout)
		defer cancel()
		var fresh counts
		if err := c.Store.View(ctx, func(r store.Reader) (err error) {
			fresh, err = count(r)
			return err
		}); err != nil {
			c.Logger.Warn("failed to collect hub metrics", slog.Any("error", err))
			return counts{}, false
		}
		c.counted, c.countedAt = fresh, now
	}
	return c.counted, true
}

func count(r store.Reader) (counts, error) {
	out := counts{nodes: map[hubv1.Presence]int{}}
	var err error
	if out.convergence, err = countByLabel(r, hub.Streams.Kind.Name, hub.LabelConvergence, convergenceStates); err != nil {
		return out, err
	}
	if out.intents, err = countByLabel(r, hub.Operations.Kind.Name, hub.LabelState, intentStates); err != nil {
		return out, err
	}
	nodes, _, err := hub.Nodes.List(r, store.Query{})
	for _, n := range nodes {
		out.nodes[n.Status.Presence]++
		if slices.ContainsFunc(n.Status.Conditions, func(c hubv1.NodeCondition) bool { return c.Type == hubv1.ConditionIdentityConflict }) {
			out.conflicts++
		}
	}
	return out, err
}

func countByLabel[V ~string](r store.Reader, kind, label string, values []V) (map[V]int, error) {
	totals := map[V]int{}
	for _, v := range values {
		l, err := r.List(store.Query{Kind: kind, Selector: labels.SelectorFromValidatedSet(labels.Set{label: string(v)}), Limit: 1})
		if err != nil {
			return nil, err
		}
		totals[v] = l.Total
	}
	return totals, nil
}
