// Package fleet configures many nodes at once. It defines node tokens, secrets and fleet variables,
// decides which values each node gets, and tracks their delivery.
package fleet

import (
	"cmp"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

type (
	valueType   = store.Type[hubv1.FleetValueSpec, hubv1.FleetValueStatus]
	storedValue = store.Resource[hubv1.FleetValueSpec, hubv1.FleetValueStatus]
)

// storage returns the store type of a kind. The stored spec.value of a secret is encrypted.
func storage(kind hubv1.ValueKind) valueType {
	if kind == hubv1.KindSecret {
		return valueType{Kind: store.Kind{Name: "secret"}}
	}
	return valueType{Kind: store.Kind{Name: "fleetvariable"}}
}

// entry is a secret or fleet variable, without its value.
type entry struct {
	agentv1.ValueInfo
	selector labels.Selector
	priority int
	// specificity is the number of distinct labels in the selector.
	specificity int
	createdAt   time.Time
	unverified  bool

	// onHold means that the object has a [hold], and earlier is its earlier value, if any.
	onHold  bool
	earlier *entry
	// gates is nil unless an unfinished rotation includes this version.
	gates map[string][]gate
}

func newEntry(kind hubv1.ValueKind, v *storedValue) (*entry, error) {
	selector, err := labels.Parse(v.Spec.Selector)
	if err != nil {
		return nil, fmt.Errorf("parse the selector of %s %q: %w", kind, v.Name, err)
	}
	requirements, _ := selector.Requirements()
	keys := map[string]bool{}
	for _, r := range requirements {
		keys[r.Key()] = true
	}
	return &entry{
		Kind: kind, Name: v.Spec.Name, Object: v.Name, Version: v.Status.Version, SetAt: v.Status.SetAt,
		selector: selector, priority: v.Spec.Priority, specificity: len(keys), createdAt: v.CreatedAt, unverified: v.Status.Unverified,
	}, nil
}

// compareRank orders the entry that takes precedence first. Entries of equal rank conflict.
func compareRank(a, b *entry) int {
	return cmp.Or(cmp.Compare(b.priority, a.priority), cmp.Compare(b.specificity, a.specificity))
}

// catalogBlob holds a random text that changes with the entry of any value. It lets a poll use a cached
// catalog after a single read.
const catalogBlob = "hub/values"

func invalidateCatalog(tx store.Tx) error {
	if err := tx.PutBlob(catalogBlob, []byte(rand.Text())); err != nil {
		return fmt.Errorf("record that values have changed: %w", err)
	}
	return nil
}

// catalog holds all secrets and fleet variables, sorted by key and precedence. It is immutable.
type catalog struct {
	id      string
	entries []*entry
}

// find returns the entry with a version, or nil.
func (c *catalog) find(version string) *entry {
	if i := slices.IndexFunc(c.entries, func(e *entry) bool { return e.Version == version }); i >= 0 {
		return c.entries[i]
	}
	return nil
}

// catalog returns the catalog as of r.
func (v *Values) catalog(r store.Reader) (*catalog, error) {
	id, err := r.Blob(catalogBlob)
	if errors.Is(err, store.ErrNotFound) {
		return &catalog{}, nil
	}
	if err != nil {
		return nil, fmt.Errorf("check for changed values: %w", err)
	}
	if cached := v.cached.Load(); cached != nil && cached.id == string(id) {
		return cached, nil
	}
	c := &catalog{id: string(id)}
	for _, kind := range []hubv1.ValueKind{hubv1.KindSecret, hubv1.KindFleetVariable} {
		all, _, err := storage(kind).List(r, store.Query{})
		if err != nil {
			return nil, fmt.Errorf("list objects of kind %s: %w", kind, err)
		}
		for _, stored := range all {
			e, err := newEntry(kind, stored)
			if err != nil {
				return nil, err
			}
			if err := e.loadHold(r, stored); err != nil {
				return nil, err
			}
			c.entries = append(c.entries, e)
		}
	}
	if err := c.loadGates(r); err != nil {
		return nil, err
	}
	c.sort()
	v.cached.Store(c)
	return c, nil
}

func (c *catalog) loadGates(reader store.Reader) error {
	all, err := loadRotations(reader)
	if err != nil {
		return err
	}
	for _, r := range all {
		gates := r.gates()
		for _, value := range r.Values {
			if e := c.find(value.Version); e != nil {
				e.gates = gates
			}
		}
	}
	return nil
}

func (c *catalog) sort() {
	slices.SortStableFunc(c.entries, func(a, b *entry) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Name, b.Name), compareRank(a, b), a.createdAt.Compare(b.createdAt))
	})
}

// match is an entry whose selector matches a node, with or without the labels of its agent.
type match struct {
	*entry
	// shadowedBy is the entry that takes precedence, if any.
	shadowedBy *entry
	withheld   bool
}

func (m match) applies() bool { return m.shadowedBy == nil && !m.withheld }

// selection holds the matches of one node, in catalog order.
type selection []match

// selectFor decides which values a node gets. Only the labels from operators and node tokens decide which
// entry comes first. The agent's labels can make the node lose that value, but never gain another.
func (c *catalog) selectFor(n *hub.Node) selection {
	confirmed, visible := labels.Set(n.Labels), labels.Set(hub.NodeLabels(n))
	first := map[agentv1.ValueKey]*entry{}
	var out selection
	for _, e := range c.entries {
		selected, looksSelected := e.selector.Matches(confirmed), e.selector.Matches(visible)
		switch {
		case selected && first[e.ValueKey] != nil:
			out = append(out, match{entry: e, shadowedBy: first[e.ValueKey]})
		case selected:
			first[e.ValueKey] = e
			out = append(out, match{entry: e, withheld: !looksSelected})
		case looksSelected:
			out = append(out, match{entry: e, withheld: true})
		}
	}
	return out
}

// wanted returns the values that the node should have.
func (s selection) wanted() []agentv1.ValueInfo {
	var out []agentv1.ValueInfo
	for _, m := range s {
		if m.applies() {
			out = append(out, m.ValueInfo)
		}
	}
	return out
}

// tagOf identifies a list of versions. It returns "" for an empty list.
func tagOf(values []agentv1.ValueInfo) string {
	if len(values) == 0 {
		return ""
	}
	hash := sha256.New()
	for _, v := range values {
		hash.Write([]byte(v.Version))
	}
	return hex.EncodeToString(hash.Sum(nil))
}
