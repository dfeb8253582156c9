package fleet

import (
	"context"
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

// rotation is the record of the unfinished restarts of some values. It is a blob, because it grows with the
// fleet. An object is part of at most one rotation.
type rotation struct {
	Values    []rotated `json:"values"`
	Principal string    `json:"principal"`
	Targets   []*target `json:"targets"`
	// Passed counts the targets that have passed and were removed from Targets. Done names their streams.
	Passed int      `json:"passed"`
	Done   []string `json:"done,omitempty"`
	// Proved holds the versions that those targets use.
	Proved []string `json:"proved,omitempty"`
	// Lost names a stream that failed and is gone. It can no longer clear the values of blame, so the
	// rotation stays halted.
	Lost string `json:"lost,omitempty"`
	// Begun means that a target was restarted, and Released that the holds on the values have ended.
	Begun    bool                `json:"begun,omitempty"`
	Released bool                `json:"released,omitempty"`
	Status   hubv1.ValueRestarts `json:"status"`
}

// rotated is the version of an object that a rotation is for.
type rotated struct {
	Kind    hubv1.ValueKind `json:"kind"`
	Object  string          `json:"object"`
	Version string          `json:"version"`
}

func rotatedValue(kind hubv1.ValueKind, stored *storedValue) rotated {
	return rotated{Kind: kind, Object: stored.Name, Version: stored.Status.Version}
}

func (v rotated) sameObject(other rotated) bool {
	return v.Kind == other.Kind && v.Object == other.Object
}

// report stores the status of a rotation with the object, unless that was deleted.
func (v rotated) report(tx store.Tx, status hubv1.ValueRestarts) error {
	stored, err := storage(v.Kind).Get(tx, v.Object)
	if err == nil {
		stored.Status.LastRestart = &status
		err = storage(v.Kind).Update(tx, stored)
	}
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return fmt.Errorf("update %s %q: %w", v.Kind, v.Object, err)
	}
	return nil
}

const rotationPrefix = "hub/rotation/"

func rotationBlob(kind hubv1.ValueKind, name string) string {
	return rotationPrefix + storage(kind).Kind.Name + "/" + name
}

// key returns the name of the blob, which is that of the first value.
func (r *rotation) key() string { return rotationBlob(r.Values[0].Kind, r.Values[0].Object) }

func (r *rotation) includes(value rotated) bool {
	return slices.ContainsFunc(r.Values, value.sameObject)
}

// streams returns the streams that r has restarted or will restart.
func (r *rotation) streams() sets.Set[string] {
	names := sets.New(r.Done...)
	for _, t := range r.Targets {
		if t.state != dropped {
			names.Insert(t.streams()...)
		}
	}
	return names
}

func union(a, b []string) []string { return sets.List(sets.New(a...).Insert(b...)) }

// save stores r, and its status with each value.
func (r *rotation) save(tx store.Tx) error {
	for _, value := range r.Values {
		if err := value.report(tx, r.Status); err != nil {
			return err
		}
	}
	if r.Status.Phase == hubv1.RestartCompleted {
		return deleteAndInvalidate(tx, r.key())
	}
	return putAndInvalidate(tx, r.key(), r)
}

// endHolds gives the values to all their nodes, and drops the earlier ones.
func endHolds(tx store.Tx, values ...rotated) error {
	for _, value := range values {
		if err := deleteAndInvalidate(tx, holdBlob(value.Kind, value.Object)); err != nil {
			return err
		}
	}
	return nil
}

// loadRotations returns the unfinished rotations.
func loadRotations(reader store.Reader) ([]*rotation, error) {
	blobs, err := reader.Blobs(rotationPrefix)
	if err != nil {
		return nil, fmt.Errorf("list rotations: %w", err)
	}
	all := make([]*rotation, len(blobs))
	for i, blob := range blobs {
		if all[i], err = loadBlob[rotation](reader, blob.Name); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// withdraw ends the hold and the restarts of an object that was deleted, or changed without a restart. The
// other values of its rotation continue.
func withdraw(tx store.Tx, value rotated) error {
	if err := endHolds(tx, value); err != nil {
		return err
	}
	all, err := loadRotations(tx)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(all, func(r *rotation) bool { return r.includes(value) })
	if i < 0 {
		return nil
	}
	r := all[i]
	status := r.Status
	status.Phase, status.Message = hubv1.RestartCanceled, "the remaining restarts were canceled, because the value was changed"
	if err := errors.Join(value.report(tx, status), deleteAndInvalidate(tx, r.key())); err != nil {
		return err
	}
	r.Values = slices.DeleteFunc(r.Values, value.sameObject)
	if len(r.Values) == 0 {
		return nil
	}
	r.Status.Message = value.Object + " was changed or deleted" // the write makes the controller find the new key
	return r.save(tx)
}

func (r *rotation) skip(text string) {
	switch n := len(r.Status.Skipped); {
	case slices.Contains(r.Status.Skipped, text):
	case n < maxListed:
		r.Status.Skipped = append(r.Status.Skipped, text)
	case n == maxListed:
		r.Status.Skipped = append(r.Status.Skipped, "and more")
	}
}

// addHistory records what r has done to each of its observed targets, by name.
func (r *rotation) addHistory(out map[string]history) {
	for _, t := range r.Targets {
		switch {
		case out[t.Name].Harmed:
		case !t.restarted() || t.state == deferred:
			out[t.Name] = t.History
		case t.state != passed && t.state != dropped:
			out[t.Name] = history{Harmed: !t.WasDown, NotCured: t.WasDown, WasFailing: t.WasFailing}
		}
	}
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
			adopted := &target{Name: name, Uses: t.Uses}
			if name == t.Failed {
				adopted.Failed, adopted.History.Harmed = name, true
			}
			released = append(released, adopted)
		}
		t.Users = sets.List(users.Intersection(managed))
		if len(t.Users) > 0 {
			kept = append(kept, t)
		}
	}
	r.Targets = slices.Concat(kept, released)
	return nil
}

// managedBy returns the names of the streams that a restart of the named rollout would include, and of
// its completed jobs.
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
		if (runs(s) || s.Spec.Job.Completed) && manages(rollout, s) {
			managed.Insert(s.Name)
		}
	}
	return managed, err
}

func (r *rotation) observe(reader store.Reader) error {
	for _, t := range r.Targets {
		gone, err := isGone(reader, t.Failed)
		if err != nil {
			return err
		}
		if gone && !r.Released {
			r.Lost = t.Failed
		}
	}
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
	t.noteFailure(streams)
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
	for _, value := range r.Values {
		switch e := c.find(value.Version); {
		case e == nil:
			return wave{phase: hubv1.RestartHalted, message: "a new value of " + value.Object + " " + stagedHint}, nil
		case e.unverified:
			return wave{phase: hubv1.RestartHalted, message: e.Object + ": " + valueUnverified + seeDifferences}, nil
		}
	}
	if err := r.observe(reader); err != nil {
		return wave{}, err
	}
	if w := r.nextWave(); !w.settled || r.Released {
		return w, nil
	}
	// Streams that were started or moved during the waves may have got the earlier values.
	if err := v.finder(reader, r).findTargets(nil); err != nil {
		return wave{}, err
	}
	if err := r.observe(reader); err != nil {
		return wave{}, err
	}
	return r.nextWave(), nil
}

// advance carries out the rotation's next step, and saves it.
func (r *restarter) advance() error {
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
		r.Begun = r.Begun || t.state != dropped
	}
	if w.release {
		if err := endHolds(r.tx, r.Values...); err != nil {
			return err
		}
		r.Released = true
	}
	var remaining []*target
	for _, t := range r.Targets {
		switch {
		case t.state == passed && w.settled: // a node can be away for weeks; later failures have other causes
			r.Passed++
			r.Done = append(r.Done, t.streams()...)
			r.Proved = union(r.Proved, t.Uses)
		case t.state != dropped:
			remaining = append(remaining, t)
		}
	}
	r.Targets = remaining
	r.Status.Phase, r.Status.Message = w.phase, w.message
	return r.save(r.audited)
}

// reconcileRotation advances the rotation of a value, if it has one.
func (c *Controller) reconcileRotation(ctx context.Context, kind hubv1.ValueKind, name string) (reconcile.Result, error) {
	var result reconcile.Result
	var changed bool
	key := rotationBlob(kind, name)
	err := c.Store.View(ctx, func(reader store.Reader) error {
		r, err := loadBlob[rotation](reader, key)
		if r == nil {
			return err
		}
		result.After = rotationInterval
		before := r.streams()
		w, err := c.Values.plan(reader, r)
		acts := len(w.restart) > 0 || w.release || !before.Equal(r.streams())
		changed = acts || w.phase != r.Status.Phase || w.message != r.Status.Message
		return err
	})
	if err != nil || !changed {
		return result, err
	}
	return result, c.Store.Update(ctx, func(tx store.Tx) error {
		r, err := loadBlob[rotation](tx, key)
		if r == nil {
			return err
		}
		return c.Values.restarter(tx, r).advance()
	})
}
