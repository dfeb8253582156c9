package fleet

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/sets"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// fleetKey stands for the whole fleet, because any value can concern any node. The other keys
	// have the form KIND/NAME, and stand for the rotation of that value.
	fleetKey = "fleet"
	debounce = 200 * time.Millisecond
	kindNode = "Node"
)

// Controller wakes the nodes whose values have changed, writes the status of each value, records
// differences, and advances rotations.
type Controller struct {
	Store  store.Store
	Values *Values
	// Wake makes a node's poll check for work.
	Wake func(node string)
}

// Add adds the controller to a manager.
func (c *Controller) Add(m *reconcile.Manager) error {
	var sources []reconcile.Source
	for _, kind := range []string{kindNode, kindNodeToken, string(hubv1.KindSecret), string(hubv1.KindFleetVariable)} {
		sources = append(sources, differences.Source(kind, func(meta.ObjectReference) string { return fleetKey }))
	}
	for _, kind := range []store.Kind{hub.Nodes.Kind, hub.NodeHoldings.Kind, hub.NodeTokens.Kind} {
		sources = append(sources, reconcile.Source{Query: store.Query{Kind: kind.Name}, Keys: func(store.Event) []string { return []string{fleetKey} }})
	}
	for _, kind := range []hubv1.ValueKind{hubv1.KindSecret, hubv1.KindFleetVariable} {
		keys := func(e store.Event) []string { return []string{fleetKey, string(kind) + "/" + e.Object.Name} }
		sources = append(sources, reconcile.Source{Query: store.Query{Kind: storage(kind).Kind.Name}, Keys: keys})
	}
	return m.Add(reconcile.Controller{Name: "hub-values", Reconciler: c, Sources: sources, Debounce: debounce})
}

// work is what one reconcile has to do.
type work struct {
	wake   []string
	writes []func(store.Tx) error
}

// Reconcile implements [reconcile.Reconciler].
func (c *Controller) Reconcile(ctx context.Context, key string) (reconcile.Result, error) {
	if kind, name, ok := strings.Cut(key, "/"); ok {
		return c.reconcileRotation(ctx, hubv1.ValueKind(kind), name)
	}
	var w work
	if err := c.Store.View(ctx, func(r store.Reader) error { return c.survey(r, &w) }); err != nil {
		return reconcile.Result{}, err
	}
	for _, node := range w.wake {
		c.Wake(node)
	}
	for _, write := range w.writes {
		err := c.Store.Update(ctx, write)
		changedMeanwhile := errors.Is(err, store.ErrConflict) || errors.Is(err, store.ErrNotFound)
		if err != nil && !changedMeanwhile { // a change causes another reconcile
			return reconcile.Result{}, err
		}
	}
	return reconcile.Result{}, nil
}

func (c *Controller) survey(r store.Reader, w *work) error {
	values, err := c.Values.catalog(r)
	if err != nil {
		return err
	}
	records, err := r.List(store.Query{Kind: hub.NodeHoldings.Kind.Name})
	if err != nil {
		return fmt.Errorf("list which values nodes have: %w", err)
	}
	if len(values.entries) == 0 && records.Total == 0 {
		return w.verifyRestored(r, values, nil)
	}
	nodes, err := c.Values.loadAll(r)
	if err != nil {
		return err
	}
	uids := sets.New[string]()
	for _, s := range nodes {
		uids.Insert(s.node.UID)
		if _, due := s.due(); due {
			w.wake = append(w.wake, s.node.Name)
		}
	}
	if err := errors.Join(w.updateStatuses(r, values, nodes), w.updateDifferences(r, nodes), w.verifyRestored(r, values, nodes)); err != nil {
		return err
	}
	for _, record := range records.Objects {
		if !uids.Has(record.Name) {
			w.writes = append(w.writes, func(tx store.Tx) error {
				_, err := tx.Delete(record.Kind, record.Name, 0)
				return err
			})
		}
	}
	return nil
}

func (v *Values) loadAll(r store.Reader) ([]*nodeState, error) {
	nodes, _, err := hub.Nodes.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list nodes: %w", err)
	}
	states := make([]*nodeState, len(nodes))
	for i, n := range nodes {
		if states[i], err = v.load(r, n); err != nil {
			return nil, err
		}
	}
	return states, nil
}

func (w *work) updateStatuses(r store.Reader, values *catalog, nodes []*nodeState) error {
	byVersion := map[string][]hubv1.ValueOnNode{}
	for _, s := range nodes {
		for i, state := range s.describe() {
			version := s.selection[i].Version
			byVersion[version] = append(byVersion[version], state)
		}
	}
	for _, e := range values.entries {
		stored, err := storage(e.Kind).Get(r, e.Object)
		if err != nil {
			return fmt.Errorf("read %s %q: %w", e.Kind, e.Object, err)
		}
		status := statusOf(stored, byVersion[e.Version], time.Now().UTC())
		if !resource.EqualJSON(status, stored.Status) {
			stored.Status = status
			w.writes = append(w.writes, func(tx store.Tx) error { return storage(e.Kind).Update(tx, new(*stored)) })
		}
	}
	return nil
}

func reference(node string) meta.ObjectReference {
	return meta.ObjectReference{Kind: kindNode, Name: node}
}

func (w *work) updateDifferences(r store.Reader, nodes []*nodeState) error {
	recorded, err := differences.List(r, kindNode)
	if err != nil {
		return fmt.Errorf("list the differences of nodes: %w", err)
	}
	obsolete := map[string]*differences.Difference{}
	for _, d := range recorded {
		obsolete[d.Status.Object.Name] = d
	}
	for _, s := range nodes {
		diverged := s.plan().diverged
		if len(diverged) == 0 {
			continue
		}
		d := obsolete[s.node.Name]
		delete(obsolete, s.node.Name)
		if d == nil || d.Spec.Resolution != "" || !resource.EqualJSON(d.Status.Finding, s.finding(diverged)) {
			w.writes = append(w.writes, func(tx store.Tx) error { return s.recordDifference(tx, diverged) })
		}
	}
	for node := range obsolete {
		w.writes = append(w.writes, func(tx store.Tx) error { return differences.Clear(tx, reference(node)) })
	}
	return nil
}

func (s *nodeState) finding(diverged []agentv1.ValueInfo) meta.Finding {
	describe := func(v agentv1.ValueInfo) string {
		return fmt.Sprintf("%s, set at %s", v.Object, v.SetAt.Format(time.RFC3339))
	}
	stored := map[agentv1.ValueKey]string{}
	for _, w := range s.selection.wanted() {
		stored[w.ValueKey] = describe(w)
	}
	f := meta.Finding{
		Object: reference(s.node.Name), Type: meta.DifferenceChanged,
		Message: "the node has secrets or variables that the database has no record of sending, and keeps them",
		Accept:  meta.Outcome{Refusal: `nodes never send values to the server; set them again with "freehold set secret" or "freehold set variable"`},
		Enforce: meta.Outcome{Description: "Replace these values with those in the database, or remove them. Streams are affected when they next start."},
	}
	for _, held := range diverged {
		f.Fields = append(f.Fields, meta.FieldDifference{Field: string(held.Kind) + " " + held.Name, Stored: stored[held.ValueKey], Observed: describe(held)})
	}
	return f
}

// recordDifference records the node's difference. To enforce the database, it marks the diverged versions
// as sent, so that the node's next request replaces them.
func (s *nodeState) recordDifference(tx store.Tx, diverged []agentv1.ValueInfo) error {
	resolution, err := differences.Record(tx, s.finding(diverged))
	if err != nil || resolution != meta.ResolutionEnforce {
		return err
	}
	record := *s.record
	record.Status.Unsettled = true
	for _, held := range diverged {
		record.Status.Sent = append(record.Status.Sent, held.Version)
	}
	if err := hub.NodeHoldings.Update(tx, &record); err != nil {
		return fmt.Errorf("enforce the values of node %q: %w", s.node.Name, err)
	}
	return differences.Clear(tx, reference(s.node.Name))
}
