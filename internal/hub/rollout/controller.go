package rollout

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/selection"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/lease"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	controllerName = "hub-rollouts"
	// nodesKey stands for a change to any node. It is not a valid stream name.
	nodesKey = "*"
	// debounce batches the reports of a wave, because each decision reads every node.
	debounce = 100 * time.Millisecond
	// batchSize limits the steps in a transaction, so that other writers are not delayed.
	batchSize = 50
	// silentAfter is the age of a node's latest report at which it has missed a heartbeat.
	silentAfter = agentv1.HeartbeatInterval + 5*time.Second
)

// errStale means that a rollout changed after the plan was made. No retry is needed, because the
// change itself triggers another reconcile.
var errStale = errors.New("rollout changed")

// Controller runs rollouts. It is keyed by stream name, so that all the rollouts that could claim
// a stream are decided together.
type Controller struct {
	Store  store.Store
	Ledger *ledger.Ledger
	Logger *slog.Logger
	// LastReport returns the time of a node's latest report since the server started, if any.
	LastReport func(node string) (time.Time, bool)
	// FirstFullReport is like LastReport for the first report that listed all streams.
	FirstFullReport func(node string) (time.Time, bool)
	// Traffic returns what is known about the messages of a stream.
	Traffic func(node, stream string) hub.Traffic
	// Leases and Backlog supply [Hosting]. Only rollouts with replicas need them.
	Leases  *lease.Keeper
	Backlog func(node, stream string) *hubv1.Backlog

	manager *reconcile.Manager
	started time.Time
}

// Add adds the controller to a manager.
func (c *Controller) Add(m *reconcile.Manager) error {
	c.manager, c.started = m, time.Now()
	claimed, err := labels.NewRequirement(hub.LabelRollout, selection.Exists, nil)
	if err != nil {
		return err
	}
	return m.Add(reconcile.Controller{
		Name: controllerName, Reconciler: c, Workers: 2, Debounce: debounce,
		Sources: []reconcile.Source{
			{Query: store.Query{Kind: hub.Rollouts.Kind.Name}, Keys: streamOfRollout},
			{Query: store.Query{Kind: hub.Streams.Kind.Name, Selector: labels.NewSelector().Add(*claimed)}, Keys: streamID},
			{Query: store.Query{Kind: hub.Streams.Kind.Name, Selector: labels.SelectorFromSet(labels.Set{hub.LabelDiverged: "true"})}, Keys: streamID},
			{Query: replicaQuery(""), Keys: streamID},
			{Query: store.Query{Kind: hub.Nodes.Kind.Name}, Keys: func(store.Event) []string { return []string{nodesKey} }},
		},
	})
}

func streamOfRollout(e store.Event) []string {
	r, err := hub.Rollouts.Decode(e.Object)
	if err != nil {
		return []string{nodesKey} // reconciling this key lists the rollouts, which reports the error
	}
	return []string{r.Spec.Stream}
}

func streamID(e store.Event) []string {
	_, stream, _ := strings.Cut(e.Object.Name, "/")
	return []string{stream}
}

// Reconcile decides the rollouts of a stream name and applies the plan. It may stop after any
// transaction: the next plan contains the remaining steps.
func (c *Controller) Reconcile(ctx context.Context, stream string) (reconcile.Result, error) {
	var rollouts []*hub.Rollout
	var nodes []*Node
	asOf := time.Now()
	err := c.Store.View(ctx, func(r store.Reader) (err error) {
		rollouts, _, err = hub.Rollouts.List(r, store.Query{NewestFirst: true})
		if err != nil || stream == nodesKey {
			return err
		}
		nodes, err = c.loadNodes(r, stream, asOf)
		if err != nil {
			return err
		}
		return c.loadHosting(r, stream, rollouts, nodes)
	})
	if err != nil {
		return reconcile.Result{}, err
	}
	if stream == nodesKey {
		for _, r := range rollouts {
			c.manager.Wake(controllerName, r.Spec.Stream)
		}
		return reconcile.Result{}, nil
	}
	rollouts = slices.DeleteFunc(rollouts, func(r *hub.Rollout) bool { return r.Spec.Stream != stream })
	slices.Reverse(rollouts) // Decide needs the oldest first
	plan := Decide(rollouts, nodes, Clock{Now: time.Now().UTC(), Started: c.started})

	for i, r := range rollouts {
		if err := c.saveStatus(ctx, r, plan.Statuses[i]); err != nil {
			return reconcile.Result{}, ignoreStale(err)
		}
	}
	for batch := range slices.Chunk(plan.Steps, batchSize) {
		skipped, err := c.apply(ctx, stream, rollouts, batch)
		if err != nil {
			return reconcile.Result{}, ignoreStale(err)
		}
		if skipped { // the change may have been to a stream that is not watched
			plan.After = reconcile.Sooner(plan.After, debounce)
		}
	}
	return reconcile.Result{After: plan.After}, nil
}

func ignoreStale(err error) error {
	if errors.Is(err, errStale) {
		return nil
	}
	return err
}

// loadNodes returns every node with its copy of the stream. r must contain every report up to asOf.
// A node that reported after asOf is marked Silent, because r may lack that report.
func (c *Controller) loadNodes(r store.Reader, stream string, asOf time.Time) ([]*Node, error) {
	stored, _, err := hub.Nodes.List(r, store.Query{})
	if err != nil {
		return nil, err
	}
	nodes := make([]*Node, len(stored))
	for i, n := range stored {
		at, reported := c.LastReport(n.Name)
		nodes[i] = &Node{Node: n, Silent: !reported || at.After(asOf) || asOf.Sub(at) > silentAfter}
		if reported {
			nodes[i].ReportAge = max(0, asOf.Sub(at))
		}
		fullAt, reportedFully := c.FirstFullReport(n.Name)
		nodes[i].Unverified = !reportedFully || fullAt.After(asOf)
		s, err := hub.Streams.Get(r, hubv1.StreamName(n.Name, stream))
		if errors.Is(err, store.ErrNotFound) {
			continue
		}
		if err != nil {
			return nil, err
		}
		nodes[i].Stream = *s
		nodes[i].Traffic = c.Traffic(n.Name, stream)
		if s.Status.IntentState != hubv1.IntentBlocked {
			continue
		}
		intent, err := c.Ledger.Operation(r, s.Spec.IntentID)
		if err != nil {
			return nil, err
		}
		if intent.Failure != nil {
			nodes[i].IntentError = intent.Failure.Message
		}
	}
	return nodes, nil
}

// saveStatus stores a status that has changed, and updates r to match.
func (c *Controller) saveStatus(ctx context.Context, r *hub.Rollout, status hubv1.RolloutStatus) error {
	if resource.EqualJSON(r.Status, status) {
		return nil
	}
	var saved hub.Rollout
	err := c.Store.Update(ctx, func(tx store.Tx) error {
		saved = *r
		saved.Status = status
		return hub.Rollouts.Update(tx, &saved)
	})
	if errors.Is(err, store.ErrConflict) || errors.Is(err, store.ErrNotFound) {
		return errStale
	}
	if err != nil {
		return err
	}
	if status.Phase != r.Status.Phase {
		c.Logger.InfoContext(ctx, "rollout changed phase", "rollout", r.Name, "phase", status.Phase, "message", status.Message)
	}
	*r = saved
	return nil
}

// apply takes the steps in one transaction. It skips those whose node or stream has changed since
// the plan was made, and reports whether it skipped any. If a rollout has changed, it takes no step and
// returns errStale.
func (c *Controller) apply(ctx context.Context, stream string, rollouts []*hub.Rollout, steps []Step) (skipped bool, err error) {
	err = c.Store.Update(ctx, func(tx store.Tx) error {
		skipped = false
		for _, r := range rollouts {
			if revision, err := revisionOf(tx, hub.Rollouts.Kind, r.Name); err != nil || revision != r.Revision {
				return cmp.Or(err, errStale)
			}
		}
		for _, step := range steps {
			n := step.Node
			nodeRevision, nodeErr := revisionOf(tx, hub.Nodes.Kind, n.Name)
			streamRevision, streamErr := revisionOf(tx, hub.Streams.Kind, hubv1.StreamName(n.Name, stream))
			crowded, loadErr := loadChanged(tx, step)
			if err := cmp.Or(nodeErr, streamErr, loadErr); err != nil {
				return err
			}
			if crowded || nodeRevision != n.Revision || streamRevision != n.Stream.Revision {
				skipped = true
			} else if err := c.take(tx, stream, step); err != nil {
				return err
			}
		}
		return nil
	})
	return skipped, err
}

// revisionOf returns the revision of an object, or 0 if it does not exist.
func revisionOf(r store.Reader, kind store.Kind, name string) (int64, error) {
	o, err := r.Get(kind.Name, name)
	if errors.Is(err, store.ErrNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	return o.Revision, nil
}

func (c *Controller) take(tx store.Tx, stream string, step Step) error {
	if step.Verb == "" {
		s := step.Node.Stream
		s.Spec.Replica = step.Replica
		return c.Ledger.SetClaim(tx, s, step.Claim)
	}
	_, err := c.Ledger.Declare(tx, ledger.Mutation{
		Node: step.Node.Name, Resource: stream, Verb: step.Verb, State: step.State, ConfigVersion: step.ConfigVersion,
		Principal: "rollout/" + step.Rollout, CorrelationID: "rollout-" + step.Rollout, Claim: step.Claim,
		ByRollout: true, Replica: step.Replica, Completed: step.Completed,
	})
	return err
}
