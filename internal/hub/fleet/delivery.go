package fleet

import (
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"k8s.io/apimachinery/pkg/util/sets"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
)

// Sealer encrypts secrets at rest.
type Sealer interface {
	Seal(plain []byte, purpose string) []byte
	Unseal(sealed []byte, purpose string) ([]byte, error)
}

// Values manages secrets and fleet variables. It is safe for concurrent use.
type Values struct {
	Sealer Sealer
	Ledger *ledger.Ledger

	cached atomic.Pointer[catalog]
}

const sealPurpose = "hub/secret/"

// seal returns the stored form of an object's value.
func (v *Values) seal(kind hubv1.ValueKind, object, value string) string {
	if kind != hubv1.KindSecret {
		return value
	}
	return base64.StdEncoding.EncodeToString(v.Sealer.Seal([]byte(value), sealPurpose+object))
}

// unseal returns the value of a stored object.
func (v *Values) unseal(kind hubv1.ValueKind, stored *storedValue) (string, error) {
	if kind != hubv1.KindSecret {
		return *stored.Spec.Value, nil
	}
	sealed, err := base64.StdEncoding.DecodeString(*stored.Spec.Value)
	if err != nil {
		return "", fmt.Errorf("decode secret %q: %w", stored.Name, err)
	}
	plain, err := v.Sealer.Unseal(sealed, sealPurpose+stored.Name)
	if err != nil {
		return "", fmt.Errorf("decrypt secret %q: %w", stored.Name, err)
	}
	return string(plain), nil
}

// Reseal reseals the secrets, including the earlier values that some nodes still get; see
// [secrets.Root.Rotate]. Their versions stay the same, so nodes notice nothing.
func Reseal(tx store.Tx, reseal secrets.Resealer) error {
	values := storage(hubv1.KindSecret)
	all, _, err := values.List(tx, store.Query{})
	if err != nil {
		return fmt.Errorf("list secrets: %w", err)
	}
	for _, stored := range all {
		resealSpec := func(spec *hubv1.FleetValueSpec) error {
			value, err := reseal.Base64(*spec.Value, sealPurpose+stored.Name)
			spec.Value = &value
			return err
		}
		if err := resealSpec(&stored.Spec); err != nil {
			return err
		}
		if err := values.Update(tx, stored); err != nil {
			return fmt.Errorf("update secret %q: %w", stored.Name, err)
		}
		key := holdBlob(hubv1.KindSecret, stored.Name)
		h, err := loadBlob[hold](tx, key)
		if err != nil {
			return err
		}
		if h == nil || h.Earlier == nil {
			continue
		}
		if err := resealSpec(&h.Earlier.Spec); err != nil {
			return err
		}
		if err := putAndInvalidate(tx, key, h); err != nil {
			return err
		}
	}
	return nil
}

// plan holds the changes that a node must make.
type plan struct {
	set    []agentv1.ValueInfo
	remove []agentv1.ValueKey
	// diverged holds the values that the node keeps, although they are not wanted.
	diverged []agentv1.ValueInfo
}

// planFor compares what a node should have with what it has. A version that this database never sent is
// probably newer than the database, as after a restore. The node keeps it until its object is set again.
func planFor(wanted []agentv1.ValueInfo, h *hub.Holdings) plan {
	missing := map[agentv1.ValueKey]agentv1.ValueInfo{}
	for _, w := range wanted {
		missing[w.ValueKey] = w
	}
	sent := sets.New(h.Sent...)
	var p plan
	for _, held := range h.Held {
		w, isWanted := missing[held.ValueKey]
		setAgain := isWanted && w.Object == held.Object && w.SetAt.After(held.SetAt)
		switch {
		case isWanted && w.Version == held.Version:
			delete(missing, held.ValueKey)
		case !sent.Has(held.Version) && !setAgain:
			delete(missing, held.ValueKey)
			p.diverged = append(p.diverged, held.ValueInfo)
		case !isWanted:
			p.remove = append(p.remove, held.ValueKey)
		}
	}
	for _, w := range wanted {
		if _, ok := missing[w.ValueKey]; ok {
			p.set = append(p.set, w)
		}
	}
	return p
}

// nodeState is what a node should have, and what it has.
type nodeState struct {
	node      *hub.Node
	selection selection
	// reached holds the versions whose waves have reached the node.
	reached []string
	// record has no revision if it is not stored yet.
	record *store.Resource[struct{}, hub.Holdings]
}

func (v *Values) load(r store.Reader, n *hub.Node) (*nodeState, error) {
	c, err := v.catalog(r)
	if err != nil {
		return nil, err
	}
	record, err := hub.NodeHoldings.Get(r, n.UID)
	if errors.Is(err, store.ErrNotFound) {
		record = &store.Resource[struct{}, hub.Holdings]{Name: n.UID}
	} else if err != nil {
		return nil, fmt.Errorf("read which values node %q has: %w", n.Name, err)
	}
	if credential := n.Status.Credential; credential == nil || credential.ID != record.Status.Credential {
		record.Status = hub.Holdings{Sent: record.Status.Sent} // the rest may describe another machine
	}
	s := &nodeState{node: n, selection: c.selectFor(n), record: record}
	for _, m := range s.selection {
		open, err := anyOpen(r, m.gates[n.Name])
		if err != nil {
			return nil, err
		}
		if open {
			s.reached = append(s.reached, m.Version)
		}
	}
	return s, nil
}

// wanted returns the effective values, without the unverified ones that the node lacks.
func (s *nodeState) wanted() []agentv1.ValueInfo {
	return slices.DeleteFunc(slices.Clone(s.effective()), s.awaitsVerification).wanted()
}

func (s *nodeState) awaitsVerification(m match) bool {
	return m.unverified && s.held(m.ValueKey).Object != m.Object
}

// plan is like [planFor], but the node keeps a value whose replacement is unverified.
func (s *nodeState) plan() plan {
	p := planFor(s.wanted(), &s.record.Status)
	p.remove = slices.DeleteFunc(p.remove, func(key agentv1.ValueKey) bool {
		return slices.ContainsFunc(s.effective(), func(m match) bool { return m.ValueKey == key && m.applies() })
	})
	return p
}

func (s *nodeState) due() (tag string, due bool) {
	h := &s.record.Status
	tag = tagOf(s.wanted())
	mayHaveLostValues := len(h.Held) > 0 && h.Boot != s.node.Status.Boot
	return tag, h.Unsettled || h.Restored || h.Tag != tag || mayHaveLostValues
}

// Due returns the tag of the values that a node should have, and whether it must call [Values.Sync].
func (v *Values) Due(r store.Reader, n *hub.Node) (tag string, due bool, err error) {
	s, err := v.load(r, n)
	if err != nil {
		return "", false, err
	}
	tag, due = s.due()
	return tag, due, nil
}

// maxSyncBytes is the total size of values after which a response ends. The next one has the rest.
const maxSyncBytes = 1 << 20

// Sync records which values an enrolled node has, and returns the changes that it must make. It returns
// [store.ErrConflict] for a request that a later one has overtaken.
func (v *Values) Sync(tx store.Tx, n *hub.Node, req *agentv1.ValuesRequest) (*agentv1.ValueChanges, error) {
	s, err := v.load(tx, n)
	if err != nil {
		return nil, err
	}
	h := &s.record.Status
	if h.Boot == n.Status.Boot && req.Seq < h.Seq {
		return nil, store.ErrConflict
	}
	*h = hub.Holdings{Credential: n.Status.Credential.ID, Boot: n.Status.Boot, Seq: req.Seq, Held: req.Held, Sent: h.Sent}
	wanted := s.wanted()
	p := s.plan()
	out := &agentv1.ValueChanges{Remove: p.remove, Tag: tagOf(wanted)}
	if out.Set, err = v.read(tx, p.set); err != nil {
		return nil, err
	}
	h.Sent = s.sentAfter(wanted)
	h.Tag = out.Tag
	h.Unsettled = !out.Empty()
	if s.record.Revision == 0 {
		return out, hub.NodeHoldings.Create(tx, s.record)
	}
	return out, hub.NodeHoldings.Update(tx, s.record)
}

// sentAfter returns the wanted versions, and the earlier ones that the node still has or should have.
func (s *nodeState) sentAfter(wanted []agentv1.ValueInfo) []string {
	h := &s.record.Status
	before, after := sets.New(h.Sent...), sets.New[string]()
	for _, held := range h.Held {
		if before.Has(held.Version) {
			after.Insert(held.Version)
		}
	}
	for _, selected := range s.effective().wanted() {
		if before.Has(selected.Version) {
			after.Insert(selected.Version)
		}
	}
	for _, w := range wanted {
		after.Insert(w.Version)
	}
	return sets.List(after)
}

// read returns as many of the values as fit in a response.
func (v *Values) read(r store.Reader, infos []agentv1.ValueInfo) ([]agentv1.Value, error) {
	var out []agentv1.Value
	size := 0
	for _, info := range infos {
		stored, err := readVersion(r, info)
		if err != nil {
			return nil, fmt.Errorf("read %s %q: %w", info.Kind, info.Object, err)
		}
		value, err := v.unseal(info.Kind, stored)
		if err != nil {
			return nil, err
		}
		out = append(out, agentv1.Value{ValueInfo: info, Value: value})
		size += len(value)
		if size >= maxSyncBytes {
			break
		}
	}
	return out, nil
}

// held returns what the node has stored for key, or the zero value.
func (s *nodeState) held(key agentv1.ValueKey) agentv1.HeldValue {
	all := s.record.Status.Held
	if i := slices.IndexFunc(all, func(h agentv1.HeldValue) bool { return h.ValueKey == key }); i >= 0 {
		return all[i]
	}
	return agentv1.HeldValue{}
}
