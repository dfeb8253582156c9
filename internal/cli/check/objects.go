package check

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
)

// kind is the singular name of a kind of which a run creates objects.
type kind string

const (
	kindVM        kind = "virtual-machine"
	kindBackup    kind = "vm-backup"
	kindRestore   kind = "vm-restore"
	kindMigration kind = "migration"
)

// kinds is in the order of deletion.
var kinds = []kind{kindMigration, kindRestore, kindBackup, kindVM}

func (r *run) collection(k kind) client.Collection[json.RawMessage, json.RawMessage] {
	return client.Objects(r.client, "/api/v1/"+string(k)+"s")
}

// create creates an object of the run, and waits until it is Ready.
func (s *step) create(ctx context.Context, k kind, name string, spec any, what string) error {
	encoded, err := json.Marshal(spec)
	if err != nil {
		return fmt.Errorf("encode %s/%s: %w", k, name, err)
	}
	in := &meta.Object{Metadata: meta.Metadata{Name: name, Labels: map[string]string{atlasv1.LabelCheck: s.id}}, Spec: encoded}
	created := false
	return s.await(ctx, what, func(ctx context.Context) error {
		// Look first, because the response to an earlier attempt may have been lost.
		o, err := s.collection(k).Get(ctx, name)
		if client.IsNotFound(err) && !created {
			// A canceled request could still create the object after the cleanup.
			o, err = s.collection(k).Create(context.WithoutCancel(ctx), in)
		}
		if err != nil {
			return err
		}
		created = true
		return readiness(o)
	})
}

// patchVM merges spec into that of g's VM, and waits until the host has applied it.
func (s *step) patchVM(ctx context.Context, g *guest, spec map[string]any, what string) error {
	patch, err := json.Marshal(map[string]any{"spec": spec})
	if err != nil {
		return fmt.Errorf("encode the change to VM %s: %w", g.vm, err)
	}
	patched := false
	return s.await(ctx, what, func(ctx context.Context) error {
		if !patched {
			if _, err := s.collection(kindVM).Patch(ctx, g.vm, patch); err != nil {
				return err
			}
			patched = true
		}
		o, err := s.collection(kindVM).Get(ctx, g.vm)
		if err != nil {
			return err
		}
		return readiness(o)
	})
}

// readiness returns nil if o is Ready, a [pendingError] if it may become so, and a [skipError] if the
// region has no room for it.
func readiness(o *meta.Object) error {
	var status meta.Readiness
	if err := json.Unmarshal(o.Status, &status); err != nil {
		return fmt.Errorf("decode the status of %s: %w", o.Metadata.Name, err)
	}
	ready := meta.FindCondition(status.Conditions, meta.ConditionReady)
	stalled := meta.FindCondition(status.Conditions, meta.ConditionStalled)
	switch {
	case ready == nil || status.ObservedGeneration < o.Metadata.Generation:
		return pendingError{errors.New("the server has not started")}
	case ready.Status == meta.ConditionTrue:
		return nil
	case ready.Reason == atlasv1.ReasonUnschedulable || ready.Reason == atlasv1.ReasonNoAddress:
		return skipError(ready.Message)
	case stalled != nil && stalled.Status == meta.ConditionTrue:
		return errors.New(cmp.Or(stalled.Message, stalled.Reason))
	}
	return pendingError{errors.New(cmp.Or(ready.Message, ready.Reason))}
}

// discard deletes an object early, which cancels its work and frees its resources. If that fails, the
// final cleanup tries again.
func (r *run) discard(ctx context.Context, k kind, name string) {
	_, _ = r.collection(k).Delete(ctx, name, client.DeleteOptions{})
}
