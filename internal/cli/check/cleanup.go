package check

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

// A run shows that it is alive by changing an annotation of one of its VMs. Another run takes it for dead
// after watching it for deadAfter without seeing a change, so the clocks of two machines are never compared.
const (
	annotationHeartbeat = "freehold.dev/check-heartbeat"
	heartbeatInterval   = 15 * time.Second
	deadAfter           = 90 * time.Second
)

// cleanupTimeout is short, because a second interrupt does not end the cleanup.
const cleanupTimeout = 2 * time.Minute

// heartbeat runs until ctx is done.
func (r *run) heartbeat(ctx context.Context) {
	for beat := 1; cmdutil.Sleep(ctx, heartbeatInterval) == nil; beat++ {
		if err := r.beat(ctx, beat); err != nil && ctx.Err() == nil {
			r.notef("Warning: mark this run as alive: %v", err)
		}
	}
}

func (r *run) beat(ctx context.Context, beat int) error {
	ctx, cancel := cmdutil.WithTimeout(ctx, heartbeatInterval)
	defer cancel()
	vms, err := r.list(ctx, kindVM, r.id)
	if err != nil {
		return err
	}
	vms = slices.DeleteFunc(vms, object.deleting)
	if len(vms) == 0 {
		return nil
	}
	patch := fmt.Appendf(nil, `{"metadata":{"annotations":{%q:"%d"}}}`, annotationHeartbeat, beat)
	if _, err := r.collection(kindVM).Patch(ctx, vms[0].Name, patch); err != nil {
		return fmt.Errorf("annotate %s: %w", vms[0], err)
	}
	return nil
}

// object is something that a run has created.
type object struct {
	kind kind
	meta.Metadata
}

func (o object) String() string { return string(o.kind) + "/" + o.Name }

func (o object) runID() string { return o.Labels[atlasv1.LabelCheck] }

func (o object) deleting() bool { return o.DeletionTimestamp != nil }

// anyRun selects the objects of all runs.
const anyRun = ""

// list returns a run's objects of one kind.
func (r *run) list(ctx context.Context, k kind, runID string) (objects []object, _ error) {
	selector := atlasv1.LabelCheck
	if runID != anyRun {
		selector += "=" + runID
	}
	list, err := r.collection(k).List(ctx, client.ListOptions{Selector: selector})
	if err != nil {
		return nil, fmt.Errorf("list %ss: %w", k, err)
	}
	for _, item := range list.Items {
		if atlasv1.BelongsToCheck(item.Metadata.Name, item.Metadata.Labels) {
			objects = append(objects, object{k, item.Metadata})
		}
	}
	return objects, nil
}

func (r *run) listAll(ctx context.Context, runID string) (all []object, _ error) {
	for _, k := range kinds {
		objects, err := r.list(ctx, k, runID)
		if err != nil {
			return nil, err
		}
		all = append(all, objects...)
	}
	return all, nil
}

// heartbeats returns a text for each run that changes while the run is alive. It omits the runs whose
// objects are all being deleted.
func (r *run) heartbeats(ctx context.Context) (map[string]string, error) {
	objects, err := r.listAll(ctx, anyRun)
	if err != nil {
		return nil, err
	}
	beats := map[string]string{}
	for _, o := range slices.DeleteFunc(objects, object.deleting) {
		beats[o.runID()] += o.Annotations[annotationHeartbeat] + ","
	}
	return beats, nil
}

// removeLeftovers deletes the objects of dead runs. It only warns about those that remain.
func (r *run) removeLeftovers(ctx context.Context) error {
	silent, err := r.heartbeats(ctx)
	if err != nil || len(silent) == 0 {
		return err
	}
	r.notef("Found the objects of another run; waiting up to %s to see whether it is alive", deadAfter)
	// Keep asking, and give up at an error: a run cannot show that it is alive while the server is down.
	const interval = heartbeatInterval / 3
	for range deadAfter / interval {
		if err := cmdutil.Sleep(ctx, interval); err != nil {
			return err
		}
		current, err := r.heartbeats(ctx)
		if err != nil {
			return err
		}
		maps.DeleteFunc(silent, func(id, beat string) bool { return current[id] != beat })
		if len(silent) == 0 {
			return nil
		}
	}
	for id := range silent {
		if err := r.remove(ctx, id); err != nil && ctx.Err() == nil {
			r.notef("Warning: %v", err)
		}
	}
	return ctx.Err()
}

// remove deletes the objects of a run, and waits until they are gone.
func (r *run) remove(ctx context.Context, runID string) error {
	ctx, cancel := cmdutil.WithTimeout(ctx, cleanupTimeout)
	defer cancel()
	s := &step{r, "cleanup"}
	return s.await(ctx, "the deletion of the objects with the label "+atlasv1.LabelCheck+"="+runID, func(ctx context.Context) error {
		objects, err := r.listAll(ctx, runID)
		if err != nil || len(objects) == 0 {
			return err
		}
		state := fmt.Errorf("%d remain, including %s", len(objects), objects[0])
		var refusal error
		for _, o := range slices.DeleteFunc(objects, object.deleting) {
			_, err := r.collection(o.kind).Delete(ctx, o.Name, client.DeleteOptions{})
			if err != nil && !client.IsNotFound(err) {
				refusal = fmt.Errorf("delete %s: %w", o, err)
			}
		}
		if refusal != nil && !client.IsConflict(refusal) {
			return refusal
		}
		return pendingError{errors.Join(state, refusal)}
	})
}
