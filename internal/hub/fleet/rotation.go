package fleet

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/sets"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// rotationInterval is how often an unfinished rotation reads its targets.
const rotationInterval = 2 * time.Second

// rotation is the record of the unfinished restarts of a value. It is a blob, because it grows with the fleet.
type rotation struct {
	// Versions holds the versions of the values that the restarts are for.
	Versions  []string  `json:"versions"`
	Principal string    `json:"principal"`
	Targets   []*target `json:"targets"`
	// Passed counts the targets that have passed and were removed from Targets.
	Passed int                 `json:"passed"`
	Status hubv1.ValueRestarts `json:"status"`
}

func rotationBlob(kind hubv1.ValueKind, name string) string {
	return "hub/rotation/" + storage(kind).Kind.Name + "/" + name
}

// loadRotation returns the unfinished rotation of a value, or nil.
func loadRotation(r store.Reader, kind hubv1.ValueKind, name string) (*rotation, error) {
	data, err := r.Blob(rotationBlob(kind, name))
	if errors.Is(err, store.ErrNotFound) {
		return nil, nil
	}
	var out rotation
	if err == nil {
		err = json.Unmarshal(data, &out)
	}
	if err != nil {
		return nil, fmt.Errorf("read the restarts of %s %q: %w", kind, name, err)
	}
	return &out, nil
}

func deleteRotation(tx store.Tx, kind hubv1.ValueKind, name string) error {
	if err := tx.DeleteBlob(rotationBlob(kind, name)); err != nil && !errors.Is(err, store.ErrNotFound) {
		return fmt.Errorf("delete the restarts of %s %q: %w", kind, name, err)
	}
	return nil
}

// save stores r, and its status with the value.
func (r *rotation) save(tx store.Tx, kind hubv1.ValueKind, stored *storedValue) error {
	stored.Status.LastRestart = &r.Status
	if err := storage(kind).Update(tx, stored); err != nil {
		return fmt.Errorf("update %s %q: %w", kind, stored.Name, err)
	}
	if r.Status.Phase == hubv1.RestartCompleted || r.Status.Phase == hubv1.RestartCanceled {
		return deleteRotation(tx, kind, stored.Name)
	}
	data, err := json.Marshal(r)
	if err != nil {
		return fmt.Errorf("encode the restarts of %s %q: %w", kind, stored.Name, err)
	}
	return tx.PutBlob(rotationBlob(kind, stored.Name), data)
}

func (r *rotation) skip(text string) {
	switch n := len(r.Status.Skipped); {
	case n < maxListed:
		r.Status.Skipped = append(r.Status.Skipped, text)
	case n == maxListed:
		r.Status.Skipped = append(r.Status.Skipped, "and more")
	}
}

// failuresOf returns the history of each target in the unfinished rotation of a value, by name.
func failuresOf(reader store.Reader, kind hubv1.ValueKind, name string) (map[string]history, error) {
	r, err := loadRotation(reader, kind, name)
	if r == nil {
		return nil, err
	}
	if err := r.observe(reader); err != nil {
		return nil, err
	}
	out := map[string]history{}
	for _, t := range r.Targets {
		switch {
		case !t.restarted() || t.state == deferred:
			out[t.Name] = t.History
		case t.state != passed && t.state != dropped:
			out[t.Name] = history{Harmed: !t.WasDown, NotCured: t.WasDown, WasFailing: t.WasFailing}
		}
	}
	return out, nil
}

// adoptReleased makes a target of each stream that its rollout will no longer restart, for example because
// the rollout was canceled or deleted.
func (r *rotation) adoptReleased(reader store.Reader) error {
	var kept, released []*target
	for _, t := range r.Targets {
		if !t.isRollout() {
			kept = append(kept, t)
			continue
		}
		managed, err := managedBy(reader, t.Name)
		if err != nil {
			return err
		}
		users := sets.New(t.Users...)
		for _, name := range sets.List(users.Difference(managed)) {
			released = append(released, &target{Name: name})
		}
		t.Users = sets.List(users.Intersection(managed))
		if len(t.Users) > 0 {
			kept = append(kept, t)
		}
	}
	r.Targets = slices.Concat(kept, released)
	return nil
}

// managedBy returns the names of the streams that a restart of the named rollout would include.
func managedBy(r store.Reader, name string) (sets.Set[string], error) {
	managed := sets.New[string]()
	rollout, err := hub.Rollouts.Get(r, name)
	if errors.Is(err, store.ErrNotFound) {
		return managed, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read rollout %q: %w", name, err)
	}
	streams, err := streamsOf(r, rollout)
	for _, s := range streams {
		if runs(s) && manages(rollout, s) {
			managed.Insert(s.Name)
		}
	}
	return managed, err
}

func (r *rotation) observe(reader store.Reader) error {
	if err := r.adoptReleased(reader); err != nil {
		return err
	}
	for _, t := range r.Targets {
		switch err := t.observe(reader); {
		case errors.Is(err, store.ErrNotFound):
			t.state = dropped
		case err != nil:
			return fmt.Errorf("read %s: %w", t, err)
		}
	}
	return nil
}

// observe reads and judges the target.
func (t *target) observe(r store.Reader) (err error) {
	var streams []*hub.Stream
	if t.isRollout() {
		if t.rollout, err = hub.Rollouts.Get(r, t.Name); err != nil {
			return err
		}
		if streams, err = streamsOf(r, t.rollout); err != nil {
			return err
		}
		t.state, t.problem = t.judgeRollout(streams, time.Now())
	} else {
		node, _, _ := strings.Cut(t.Name, "/")
		if t.node, err = hub.Nodes.Get(r, node); err != nil {
			return err
		}
		if t.stream, err = hub.Streams.Get(r, t.Name); err != nil {
			return err
		}
		streams = append(streams, t.stream)
		t.state, t.problem = t.judgeStream(time.Now())
	}
	t.HasPassed = t.HasPassed || t.state == passed
	switch {
	case t.restarted():
	case t.History.Harmed:
		t.WasFailing = t.History.WasFailing
	default:
		t.WasDown = !slices.ContainsFunc(streams, works)
		t.WasFailing = slices.ContainsFunc(streams, failsOnMessages)
	}
	return nil
}

// plan observes the targets of r, and returns its next step.
func (v *Values) plan(reader store.Reader, r *rotation) (wave, error) {
	c, err := v.catalog(reader)
	if err != nil {
		return wave{}, err
	}
	for _, version := range r.Versions {
		switch i := slices.IndexFunc(c.entries, func(e *entry) bool { return e.Version == version }); {
		case i < 0: // what has passed says nothing about another value
			return wave{phase: hubv1.RestartCanceled, message: "the remaining restarts were canceled, because a value was changed or deleted"}, nil
		case c.entries[i].unverified:
			return wave{phase: hubv1.RestartHalted, message: c.entries[i].Object + ": " + valueUnverified + seeDifferences}, nil
		}
	}
	if err := r.observe(reader); err != nil {
		return wave{}, err
	}
	return r.nextWave(), nil
}

// advance carries out the rotation's next step, and saves it.
func (r *restarter) advance(kind hubv1.ValueKind, stored *storedValue) error {
	w, err := r.values.plan(r.tx, r.rotation)
	if err != nil {
		return err
	}
	for _, t := range w.restart {
		restart := r.restartStream
		if t.isRollout() {
			restart = r.restartRollout
		}
		if err := restart(t); err != nil {
			return fmt.Errorf("restart %s: %w", t, err)
		}
		t.RestartedAt = time.Now().UTC()
	}
	var remaining []*target
	for _, t := range r.Targets {
		switch {
		case t.state == passed && w.settled: // a node can be away for weeks; later failures have other causes
			r.Passed++
		case t.state != dropped:
			remaining = append(remaining, t)
		}
	}
	r.Targets = remaining
	r.Status.Phase, r.Status.Message = w.phase, w.message
	return r.save(r.audited, kind, stored)
}

// reconcileRotation advances the rotation of a value, if it has one.
func (c *Controller) reconcileRotation(ctx context.Context, kind hubv1.ValueKind, name string) (reconcile.Result, error) {
	var result reconcile.Result
	var changed bool
	err := c.Store.View(ctx, func(reader store.Reader) error {
		r, err := loadRotation(reader, kind, name)
		if r == nil {
			return err
		}
		result.After = rotationInterval
		w, err := c.Values.plan(reader, r)
		changed = len(w.restart) > 0 || w.phase != r.Status.Phase || w.message != r.Status.Message
		return err
	})
	if err != nil || !changed {
		return result, err
	}
	return result, c.Store.Update(ctx, func(tx store.Tx) error {
		r, err := loadRotation(tx, kind, name)
		if r == nil {
			return err
		}
		stored, err := storage(kind).Get(tx, name)
		if err != nil {
			return fmt.Errorf("read %s %q: %w", kind, name, err)
		}
		return c.Values.restarter(tx, r).advance(kind, stored)
	})
}
