package fleet

import (
	"errors"
	"fmt"
	"slices"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	kindNodeToken = "NodeToken"

	tokenUnverified = "it may have been deleted or used up after the backup, so no node can join with it"
	valueUnverified = "it may have been changed or deleted after the backup, so nodes that lack it do not get it"
	seeDifferences  = `; see "freehold get differences"`
)

// MarkRestored marks the usable node tokens, the secrets and the fleet variables of a restored database as
// unverified, and revokes the enrollment tokens that may have been used since. Call it before a server uses
// the database. It skips objects that cannot be decoded.
func MarkRestored(tx store.Tx) error {
	markValue := func(v *storedValue) { v.Status.Unverified = true }
	return errors.Join(
		updateAll(tx, hub.NodeTokens, func(t *store.Resource[hubv1.NodeTokenSpec, hubv1.NodeTokenStatus]) {
			t.Status.Unverified = t.Status.Uses < t.Spec.MaxUses && time.Now().Before(t.Spec.ExpiresAt)
		}),
		updateAll(tx, hub.Nodes, func(n *hub.Node) {
			if e := n.Status.Enrollment; e != nil && e.UsedBy == "" {
				n.Status.Enrollment = nil
			}
		}),
		updateAll(tx, storage(hubv1.KindSecret), markValue),
		updateAll(tx, storage(hubv1.KindFleetVariable), markValue),
		updateAll(tx, hub.NodeHoldings, func(h *store.Resource[struct{}, hub.Holdings]) { h.Status.Restored = true }),
		invalidateCatalog(tx),
	)
}

func updateAll[S, T any](tx store.Tx, t store.Type[S, T], change func(*store.Resource[S, T])) error {
	all, err := tx.List(store.Query{Kind: t.Kind.Name})
	if err != nil {
		return fmt.Errorf("list objects of kind %s: %w", t.Kind.Name, err)
	}
	for _, object := range all.Objects {
		r, err := t.Decode(object)
		if err != nil {
			continue // the server cannot act on it either
		}
		change(r)
		if err := t.Update(tx, r); err != nil {
			return fmt.Errorf("update %s %q: %w", t.Kind.Name, r.Name, err)
		}
	}
	return nil
}

// confirmedBy reports whether every node that was sent e has shown since the restore that it still has it.
// One node is not enough, because it may have been offline when the value changed. During a hold, the
// same applies to the earlier value.
func (e *entry) confirmedBy(nodes []*nodeState) bool {
	confirmed := false
	for _, s := range nodes {
		sent, held := s.record.Status.Sent, s.held(e.ValueKey).Version
		expected := e
		if e.earlier != nil && !slices.Contains(sent, e.Version) {
			expected = e.earlier
		}
		if !slices.Contains(sent, expected.Version) {
			continue
		}
		if s.record.Status.Restored || held != expected.Version {
			return false
		}
		confirmed = true
	}
	return confirmed
}

// verifyRestored keeps a difference for each unverified object, and carries out its resolution.
func (w *work) verifyRestored(r store.Reader, values *catalog, nodes []*nodeState) error {
	recorded := map[meta.ObjectReference]*differences.Difference{}
	for _, kind := range []string{kindNodeToken, string(hubv1.KindSecret), string(hubv1.KindFleetVariable)} {
		all, err := differences.List(r, kind)
		if err != nil {
			return fmt.Errorf("list the differences of kind %s: %w", kind, err)
		}
		for _, d := range all {
			recorded[d.Status.Object] = d
		}
	}
	// needsWrite also keeps the object's difference from being cleared as obsolete.
	needsWrite := func(object meta.ObjectReference) bool {
		d := recorded[object]
		delete(recorded, object)
		return d == nil || d.Spec.Resolution != ""
	}
	tokens, _, err := hub.NodeTokens.List(r, store.Query{})
	if err != nil {
		return fmt.Errorf("list node tokens: %w", err)
	}
	for _, t := range tokens {
		object := meta.ObjectReference{Kind: kindNodeToken, Name: t.Name}
		if t.Status.Unverified && needsWrite(object) {
			w.writes = append(w.writes, func(tx store.Tx) error { return verifyToken(tx, object) })
		}
	}
	for _, e := range values.entries {
		if !e.unverified {
			continue
		}
		object := meta.ObjectReference{Kind: string(e.Kind), Name: e.Object}
		confirmed := e.confirmedBy(nodes)
		if needsWrite(object) || confirmed {
			w.writes = append(w.writes, func(tx store.Tx) error { return verifyValue(tx, object, confirmed) })
		}
	}
	for object := range recorded {
		w.writes = append(w.writes, func(tx store.Tx) error { return differences.Clear(tx, object) })
	}
	return nil
}

func verifyToken(tx store.Tx, object meta.ObjectReference) error {
	t, err := hub.NodeTokens.Get(tx, object.Name)
	if err != nil {
		return fmt.Errorf("read %s: %w", object, err)
	}
	resolution, err := differences.Record(tx, meta.Finding{
		Object: object, Type: meta.DifferenceUnverified, Message: tokenUnverified,
		Accept:  meta.Outcome{Description: "delete the token"},
		Enforce: meta.Outcome{Description: "make the token valid again, with the uses that it had left in the backup"},
	})
	switch {
	case err != nil || resolution == "":
		return err
	case resolution == meta.ResolutionAccept:
		_, err = tx.Delete(hub.NodeTokens.Kind.Name, t.Name, 0)
	default:
		t.Status.Unverified = false
		err = hub.NodeTokens.Update(tx, t)
	}
	if err != nil {
		return fmt.Errorf("resolve the difference of %s: %w", object, err)
	}
	return differences.Clear(tx, object)
}

func verifyValue(tx store.Tx, object meta.ObjectReference, confirmed bool) error {
	if !confirmed {
		resolution, err := differences.Record(tx, meta.Finding{
			Object: object, Type: meta.DifferenceUnverified, Message: valueUnverified,
			Accept:  meta.Outcome{Refusal: "nodes never send values to the server; set the current value, or delete the object"},
			Enforce: meta.Outcome{Description: "send the value from the backup to the selected nodes that lack it"},
		})
		if err != nil || resolution != meta.ResolutionEnforce {
			return err
		}
	}
	values := storage(hubv1.ValueKind(object.Kind))
	stored, err := values.Get(tx, object.Name)
	if err != nil {
		return fmt.Errorf("read %s: %w", object, err)
	}
	stored.Status.Unverified = false
	return errors.Join(values.Update(tx, stored), invalidateCatalog(tx), differences.Clear(tx, object))
}
