// Package controller runs the Hub's background work: waking polls, expiring leases, scheduling
// retries, detecting offline nodes, finalizing deletions and enforcing retention.
package controller

import (
	"context"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/selection"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/presence"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Names of the controllers.
const (
	IntentsName = "hub-intents"
	NodesName   = "hub-nodes"
	JanitorName = "hub-janitor"
)

// Config configures the controllers. Registry and Now are optional.
type Config struct {
	Store    store.Store
	Ledger   *ledger.Ledger
	Presence *presence.Registry
	Logger   *slog.Logger
	Registry prometheus.Registerer
	// Now is the clock (default time.Now).
	Now func() time.Time
}

// Set groups the Hub's controllers.
type Set struct {
	Intents *Intents
	Nodes   *Nodes
	Janitor *Janitor

	config  Config
	metrics *metrics
}

// New creates the controllers and registers their metrics.
func New(c Config) (*Set, error) {
	if c.Now == nil {
		c.Now = time.Now
	}
	m, err := newMetrics(c)
	if err != nil {
		return nil, err
	}
	return &Set{
		Intents: &Intents{Config: c},
		Nodes:   &Nodes{Config: c},
		Janitor: &Janitor{Config: c},
		config:  c,
		metrics: m,
	}, nil
}

// Add adds the controllers to a manager.
func (s *Set) Add(m *reconcile.Manager) error {
	for _, c := range []reconcile.Controller{s.Intents.Controller(), s.Nodes.Controller(), s.Janitor.Controller()} {
		if err := m.Add(c); err != nil {
			return err
		}
	}
	m.Wake(JanitorName, janitorKey)
	return nil
}

// Run watches open intents until ctx is done or the store closes. It wakes a node's poll as soon as
// an intent is accepted, ahead of the debounced [Intents] reconciler, and records metrics.
func (s *Set) Run(ctx context.Context) error {
	return reconcile.Follow(ctx, s.config.Store, openOperations(), s.config.Logger, func(b store.Batch) {
		if b.Initial {
			clear(s.metrics.counted)
		}
		for _, e := range b.Events {
			if l := e.Object.Labels; l[hub.LabelState] == string(hubv1.IntentAccepted) {
				s.config.Presence.Wake(l[hub.LabelNode])
			}
			s.metrics.observe(e)
		}
	})
}

func openOperations() store.Query {
	open, err := labels.NewRequirement(hub.LabelOpen, selection.Exists, nil)
	if err != nil {
		panic(err) // unreachable: the label is a valid constant
	}
	return store.Query{Kind: hub.Operations.Kind.Name, Selector: labels.NewSelector().Add(*open)}
}
