package resource

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// planPruning adds a step for each object that the set has created and no longer declares.
func (run *setRun) planPruning(ctx context.Context, r store.Reader) error {
	inSet := func(obj *store.Object) bool { return obj.Annotations[meta.AnnotationSet] == run.set.Name }
	for _, kind := range slices.Backward(run.ordered) {
		if k := kind.Describe(); !k.Manifests.Exported || run.Authorize(ctx, k.readRole()) != nil {
			continue
		}
		members, err := run.independent(ctx, r, kind, "", inSet)
		if err != nil {
			return err
		}
		for _, live := range members {
			if run.byObject[live.ObjectReference] == nil {
				run.addStep(ctx, live.String(), live.ObjectReference).result.Before = &live.Manifest
			}
		}
	}
	return nil
}

// prunes reports whether the set deletes an object.
func (run *setRun) prunes(ref meta.ObjectReference) bool {
	st := run.byObject[ref]
	return st != nil && st.item == nil
}

// prune deletes the object of a step.
func (run *setRun) prune(ctx context.Context, st *step) error {
	k, ref := st.kind.Describe(), st.result.Object
	st.result.Action = meta.ActionPruned
	live, err := run.lookup(ctx, st.Tx, st.kind, ref)
	switch {
	case live == nil:
		return err
	case live.Deleting:
		run.deleting = true
		return nil
	case meta.Protected(live.Annotations):
		return ProtectedError(ref.String())
	}
	if err := run.checkUnwanted(st.Tx, live); err != nil {
		return err
	}
	if run.prunes(k.parentOf(ref)) {
		return nil // the parent's controller deletes its children in a safe order
	}
	if err := run.checkChildren(ctx, st.Tx, ref.Kind, ref.Name); err != nil {
		return err
	}
	err = run.write(ctx, st, meta.VerbDelete, func(ctx context.Context) error { return st.kind.Prune(ctx, &st.SetWrite, live) })
	remains, lookupErr := run.lookup(ctx, st.Tx, st.kind, ref)
	if lookupErr != nil {
		return lookupErr
	}
	if err != nil {
		untouched := remains != nil && !remains.Deleting
		mayBecomeUnused := run.deleting && len(run.api.Problem(ctx, err).UsedBy) > 0
		if !untouched || !mayBecomeUnused {
			return err
		}
		st.result.Action = meta.ActionDeferred
		st.Consequences = []meta.Consequence{k.deletionOf(live.Stored.Name, nil)}
		return nil
	}
	run.deleting = run.deleting || remains != nil
	for _, c := range st.Consequences {
		if c.Effect != meta.EffectDelete || c.Kind == ref.Kind {
			continue
		}
		if err := run.checkChildren(ctx, st.Tx, c.Kind, c.Name); err != nil {
			return err
		}
	}
	return st.Tx.DeleteBlob(appliedKeysBlob(run.set.Name, live.Stored))
}

// checkUnwanted returns a conflict if the manifest of live may have been renamed to one that was skipped,
// or has moved to another set.
func (run *setRun) checkUnwanted(r store.Reader, live *Declared) error {
	if len(run.skipped) > 0 {
		return rest.Conflict("%s may be its replacement, but cannot be created; complete or remove that manifest", run.skipped[0].result.Object)
	}
	prefix := appliedKeysBlob("", live.Stored)
	blobs, err := r.Blobs(prefix)
	if err != nil {
		return fmt.Errorf("list the sets that declare %s: %w", live.ObjectReference, err)
	}
	for _, blob := range blobs {
		set := strings.TrimPrefix(blob.Name, prefix)
		keys, err := loadAppliedKeys(r, set, live)
		if err != nil {
			return err
		}
		if keys.Owner == run.set.Name {
			return rest.Conflict("the set %q has declared it too; to move it, annotate it with %s=%[1]s, or else delete it", set, meta.AnnotationSet)
		}
	}
	return nil
}

// checkChildren returns a conflict if deleting a parent would delete declared state that is not pruned itself.
func (run *setRun) checkChildren(ctx context.Context, r store.Reader, parentKind, parent string) error {
	for _, kind := range run.ordered {
		if k := kind.Describe(); !k.Nested() || k.Parent.Kind != parentKind || !k.Manifests.Exported {
			continue
		}
		children, err := run.independent(ctx, r, kind, parent, nil)
		if err != nil {
			return err
		}
		for _, child := range children {
			switch ref := child.ObjectReference; {
			case child.Deleting || run.prunes(ref):
			case run.byObject[ref] != nil:
				return rest.Conflict("that would delete %s, which the manifests still declare", ref)
			default:
				return rest.Conflict("that would delete %s, which this set did not create; delete it first", ref)
			}
		}
	}
	return nil
}
