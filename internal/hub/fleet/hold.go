package fleet

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/labels"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// hold keeps the current version of an object from the nodes that no wave has reached.
type hold struct {
	// Earlier is what those nodes get instead. It is nil for a new object.
	Earlier *earlierValue `json:"earlier,omitempty"`
}

// earlierValue is an object before its rotation, in stored form, so a secret is encrypted.
type earlierValue struct {
	Spec   hubv1.FleetValueSpec   `json:"spec"`
	Status hubv1.FleetValueStatus `json:"status"`
}

func (e *earlierValue) of(current *storedValue) *storedValue {
	return &storedValue{Metadata: current.Metadata, Spec: e.Spec, Status: e.Status}
}

func holdBlob(kind hubv1.ValueKind, name string) string {
	return "hub/hold/" + storage(kind).Kind.Name + "/" + name
}

// loadBlob decodes a blob. It returns nil if there is none.
func loadBlob[T any](r store.Reader, key string) (*T, error) {
	data, err := r.Blob(key)
	if errors.Is(err, store.ErrNotFound) {
		return nil, nil
	}
	var out T
	if err == nil {
		err = json.Unmarshal(data, &out)
	}
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", key, err)
	}
	return &out, nil
}

// putAndInvalidate stores a hold or a rotation. The catalog depends on both.
func putAndInvalidate(tx store.Tx, key string, record any) error {
	data, err := json.Marshal(record)
	if err == nil {
		err = tx.PutBlob(key, data)
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", key, err)
	}
	return invalidateCatalog(tx)
}

func deleteAndInvalidate(tx store.Tx, key string) error {
	if err := tx.DeleteBlob(key); err != nil && !errors.Is(err, store.ErrNotFound) {
		return fmt.Errorf("delete %s: %w", key, err)
	}
	return invalidateCatalog(tx)
}

// beginHold holds back the version that c writes. An existing hold keeps its earlier value, because no
// version since then has passed.
func beginHold(kind hubv1.ValueKind, c *valueChange) error {
	key := holdBlob(kind, c.New.Name)
	h, err := loadBlob[hold](c.Tx, key)
	switch {
	case err != nil:
		return err
	case c.Old == nil:
		h = &hold{}
	case h == nil:
		h = &hold{Earlier: &earlierValue{Spec: c.Old.Spec, Status: c.Old.Status}}
	case h.Earlier != nil && c.Old.Status.Unverified:
		h.Earlier.Status.Unverified = true
	}
	return putAndInvalidate(c.Tx.Tx, key, h)
}

// reselectHold applies a change of only the selector or priority to the earlier value too.
func reselectHold(kind hubv1.ValueKind, c *valueChange) error {
	spec, key := c.New.Spec, holdBlob(kind, c.New.Name)
	if spec.Selector == c.Old.Spec.Selector && spec.Priority == c.Old.Spec.Priority {
		return nil
	}
	h, err := loadBlob[hold](c.Tx, key)
	if h == nil || h.Earlier == nil {
		return err
	}
	h.Earlier.Spec.Selector, h.Earlier.Spec.Priority = spec.Selector, spec.Priority
	return putAndInvalidate(c.Tx.Tx, key, h)
}

// loadHold sets e.onHold and e.earlier from the object's hold.
func (e *entry) loadHold(r store.Reader, stored *storedValue) error {
	h, err := loadBlob[hold](r, holdBlob(e.Kind, e.Object))
	e.onHold = h != nil
	if h == nil || h.Earlier == nil {
		return err
	}
	if e.earlier, err = newEntry(e.Kind, h.Earlier.of(stored)); err != nil {
		return err
	}
	// A node that is no longer selected loses the earlier value too.
	requirements, _ := e.selector.Requirements()
	e.earlier.selector = e.earlier.selector.Add(requirements...)
	e.earlier.unverified = e.earlier.unverified || e.unverified
	return nil
}

// readVersion returns an object with its current or its earlier version.
func readVersion(r store.Reader, info agentv1.ValueInfo) (*storedValue, error) {
	stored, err := storage(info.Kind).Get(r, info.Object)
	if err != nil || stored.Status.Version == info.Version {
		return stored, err
	}
	h, err := loadBlob[hold](r, holdBlob(info.Kind, info.Object))
	if err != nil {
		return nil, err
	}
	if h == nil || h.Earlier == nil || h.Earlier.Status.Version != info.Version {
		return nil, fmt.Errorf("version %s is no longer stored", info.Version)
	}
	return h.Earlier.of(stored), nil
}

// gate is a requested restart of a stream, which ends a hold for its node.
type gate struct {
	stream string
	// restarts is [target.Restarts]. It is 0 if the stream was restarted directly, or its target has passed.
	restarts int
	// failed is [target.Failed]. A rollout continues as soon as that stream has left it, and must then use
	// the earlier values.
	failed string
}

// gates returns the restarts that r has requested, by node.
func (r *rotation) gates() map[string][]gate {
	out := map[string][]gate{}
	for _, stream := range r.Done { // a rollout that has passed still restarts the nodes that were offline
		node, _, _ := strings.Cut(stream, "/")
		out[node] = append(out[node], gate{stream: stream})
	}
	for _, t := range r.Targets {
		if !t.restarted() || r.Lost != "" {
			continue
		}
		for _, stream := range t.streams() {
			node, _, _ := strings.Cut(stream, "/")
			out[node] = append(out[node], gate{stream: stream, restarts: t.Restarts, failed: t.Failed})
		}
	}
	return out
}

// anyOpen reports whether one of the restarts has been declared. A rollout writes its claim together with
// the restart, so the command never reaches the node before the value.
func anyOpen(r store.Reader, gates []gate) (bool, error) {
	for _, g := range gates {
		if g.restarts == 0 {
			return true, nil
		}
		s, err := hub.Streams.Get(r, g.stream)
		if errors.Is(err, store.ErrNotFound) {
			continue
		}
		if err != nil {
			return false, fmt.Errorf("read stream %q: %w", g.stream, err)
		}
		if c := s.Spec.Claim; c == nil || !c.Restarted || c.Restarts < g.restarts {
			continue
		}
		switch gone, err := isGone(r, g.failed); {
		case err != nil:
			return false, err
		case !gone:
			return true, nil
		}
	}
	return false, nil
}

// isGone reports whether a stream was stopped, moved or deleted. It returns false for an empty name.
func isGone(r store.Reader, name string) (bool, error) {
	if name == "" {
		return false, nil
	}
	s, err := hub.Streams.Get(r, name)
	if errors.Is(err, store.ErrNotFound) {
		return true, nil
	}
	if err != nil {
		return false, fmt.Errorf("read stream %q: %w", name, err)
	}
	return !runs(s) && !s.Spec.Job.Completed, nil
}

// awaitsWave reports whether the current version of an object is kept from the node.
func (s *nodeState) awaitsWave(m match) bool {
	if !m.onHold || slices.Contains(s.reached, m.Version) || s.isFirstSecret(m) {
		return false
	}
	return !slices.Contains(s.record.Status.Sent, m.Version) && s.held(m.ValueKey).Version != m.Version
}

// isFirstSecret reports whether the node has no alternative to a secret. No stream can start without it, so
// waiting would protect nothing. A variable may have a default.
func (s *nodeState) isFirstSecret(m match) bool {
	hasEarlier := m.earlier != nil && m.earlier.selector.Matches(labels.Set(s.node.Labels))
	if m.Kind != hubv1.KindSecret || hasEarlier || s.held(m.ValueKey).Version != "" {
		return false
	}
	return !slices.ContainsFunc(s.selection, func(other match) bool { return other.shadowedBy == m.entry })
}

// substitute returns what the node gets until its wave brings it e, or nil. It keeps a version from an
// unfinished rotation, because the earlier one may have been revoked since.
func (s *nodeState) substitute(e *entry) *entry {
	held := s.held(e.ValueKey)
	newerThanEarlier := e.earlier == nil || held.SetAt.After(e.earlier.SetAt)
	if held.Object != e.Object || !newerThanEarlier || held.SetAt.After(e.SetAt) {
		return e.earlier
	}
	kept := *e
	kept.ValueInfo = held.ValueInfo
	return &kept
}

// effective returns the node's selection, with substitutes for the versions that await its wave.
func (s *nodeState) effective() selection {
	if !slices.ContainsFunc(s.selection, s.awaitsWave) {
		return s.selection
	}
	var c catalog
	for _, m := range s.selection {
		e := m.entry
		if s.awaitsWave(m) {
			e = s.substitute(e)
		}
		if e != nil {
			c.entries = append(c.entries, e)
		}
	}
	c.sort()
	return c.selectFor(s.node)
}
