package controller

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/selection"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// conflictTTL is how long the IdentityConflict condition remains after the last occurrence.
const conflictTTL = 10 * time.Minute

// nodesDebounce batches the stream changes of a node that is being deleted.
const nodesDebounce = 200 * time.Millisecond

// Nodes marks nodes offline, clears old identity conflicts and finalizes deletions. It is keyed by
// node ID.
type Nodes struct{ Config }

// Controller returns the controller definition.
func (c *Nodes) Controller() reconcile.Controller {
	// A deletion needs attention when the removal of a stream converges or is blocked.
	ended, _ := labels.NewRequirement(hub.LabelConvergence, selection.In, []string{string(hubv1.ConvergenceInSync), string(hubv1.ConvergenceBlocked)})
	return reconcile.Controller{
		Name: NodesName, Reconciler: c, Workers: 2, Debounce: nodesDebounce,
		Sources: []reconcile.Source{
			{Query: store.Query{Kind: hub.Nodes.Kind.Name}},
			{Query: store.Query{Kind: hub.Streams.Kind.Name, Selector: labels.NewSelector().Add(*ended)}, Keys: nodeOfAbsent},
		},
	}
}

// nodeOfAbsent returns the node of a stream whose desired state is absent, and nil for other streams.
func nodeOfAbsent(e store.Event) []string {
	var spec hub.StreamSpec
	if json.Unmarshal(e.Object.Spec, &spec) != nil || spec.Desired == nil || spec.Desired.State != hubv1.StateAbsent {
		return nil
	}
	node, _, _ := strings.Cut(e.Object.Name, "/")
	return []string{node}
}

// Reconcile implements [reconcile.Reconciler].
func (c *Nodes) Reconcile(ctx context.Context, name string) (reconcile.Result, error) {
	var n *hub.Node
	// Read the registry's UID before the store. Otherwise it could belong to a node that was created
	// after the store was read, and that node would be forgotten below.
	known := c.Presence.UID(name)
	err := c.Store.View(ctx, func(r store.Reader) (err error) {
		n, err = hub.Nodes.Get(r, name)
		return err
	})
	deleted := errors.Is(err, store.ErrNotFound)
	recreated := err == nil && n.UID != known
	if deleted || recreated {
		c.Presence.Forget(name, known) // also makes an open poll notice the deletion
	}
	if deleted {
		return reconcile.Result{}, nil
	}
	if err != nil {
		return reconcile.Result{}, err
	}
	if n.Deleting() {
		gone, err := c.finalize(ctx, n)
		if err != nil || gone {
			return reconcile.Result{}, err
		}
	}
	offlineIn, err := c.checkHeartbeat(ctx, n)
	if err != nil {
		return reconcile.Result{}, err
	}
	conflictExpiresIn, err := c.expireConflict(ctx, n)
	if err != nil {
		return reconcile.Result{}, err
	}
	return reconcile.Result{After: reconcile.Sooner(offlineIn, conflictExpiresIn)}, nil
}

func (c *Nodes) finalize(ctx context.Context, n *hub.Node) (gone bool, err error) {
	err = c.Store.Update(ctx, func(tx store.Tx) (err error) {
		gone, err = c.Ledger.FinalizeNode(tx, n.Name)
		return err
	})
	if err == nil && gone {
		c.Presence.Forget(n.Name, n.UID)
		c.Logger.InfoContext(ctx, "node deleted", slog.String("node", n.Name))
	}
	return gone, err
}

// checkHeartbeat marks the node offline if its heartbeat has timed out. Otherwise it returns the
// time remaining.
func (c *Nodes) checkHeartbeat(ctx context.Context, n *hub.Node) (time.Duration, error) {
	if n.Status.Connecting {
		return c.expireConnecting(ctx, n)
	}
	if n.Status.Presence != hubv1.PresenceOnline {
		return 0, nil
	}
	if remaining := c.Presence.OfflineIn(n.Name); remaining > 0 {
		return remaining, nil
	}
	var remaining time.Duration
	changed := false
	err := c.Store.Update(ctx, func(tx store.Tx) (err error) {
		changed = false
		remaining = c.Presence.OfflineIn(n.Name)
		if remaining > 0 {
			return nil // a report arrived in the meantime
		}
		changed, err = c.Ledger.SetPresence(tx, n.Name, hubv1.PresenceOffline)
		return err
	})
	if err == nil && changed {
		c.Presence.Wake(n.Name) // make an open poll request a full report
		c.Logger.WarnContext(ctx, "node heartbeat timed out", slog.String("node", n.Name), slog.Duration("timeout", hub.OfflineAfter))
	}
	return max(remaining, 0), err
}

// expireConnecting ends the wait for a node's first report, or returns the time remaining.
func (c *Nodes) expireConnecting(ctx context.Context, n *hub.Node) (time.Duration, error) {
	if remaining := n.Status.Since.Add(hub.OfflineAfter).Sub(c.Now()); remaining > 0 {
		return remaining, nil
	}
	return 0, c.Store.Update(ctx, func(tx store.Tx) error {
		expired := *n // the update fails if a report has changed the node
		expired.Status.Connecting = false
		return hub.Nodes.Update(tx, &expired)
	})
}

// expireConflict clears an expired identity conflict, or returns the time until it expires.
func (c *Nodes) expireConflict(ctx context.Context, n *hub.Node) (time.Duration, error) {
	for _, cond := range n.Status.Conditions {
		if cond.Type != hubv1.ConditionIdentityConflict {
			continue
		}
		if remaining := cond.LastSeen.Add(conflictTTL).Sub(c.Now()); remaining > 0 {
			return remaining, nil
		}
		return 0, c.Store.Update(ctx, func(tx store.Tx) error {
			_, err := c.Ledger.ClearConflict(tx, n.Name, conflictTTL)
			return err
		})
	}
	return 0, nil
}
