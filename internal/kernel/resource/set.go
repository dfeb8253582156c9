package resource

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	maxSetItems  = 5000
	maxSetBytes  = 16 << 20
	maxSpecBytes = 2 << 20
	// maxSetCauses limits the errors in a response.
	maxSetCauses = 500
	// maxSetOrders limits how many orders of its objects are tried before a set is rejected.
	maxSetOrders = 8
	// setTimeout limits the slow checks of a set.
	setTimeout = 2 * time.Minute
)

type setInput struct {
	DryRunParams
	Body meta.ManifestSet
}

// step applies one manifest, or prunes one object.
type step struct {
	SetWrite
	kind ManifestKind
	// id identifies the step across attempts.
	id string
	// item is nil if the object is pruned.
	item    *meta.ManifestItem
	result  meta.ManifestResult
	problem *rest.Problem
}

// setRun is one request to apply a set.
type setRun struct {
	*manifestServer
	set    *meta.ManifestSet
	dryRun bool
	// postponed counts how often each step has failed, by its ID.
	postponed map[string]int

	// The remaining fields describe the current attempt.
	steps    []*step
	byObject map[meta.ObjectReference]*step
	skipped  []*step
	// deleting is set once an object has been pruned that does not go away at once.
	deleting bool
}

// errStepFailed rolls back an attempt in which a step has a problem.
var errStepFailed = errors.New("an object was rejected")

func (s *manifestServer) apply(ctx context.Context, in *setInput) (*Response[meta.ManifestResults], error) {
	if err := Invalid(s.validateSet(&in.Body)...); err != nil {
		return nil, err
	}
	slow := &slowWork{limiter: s.limiter, timeout: setTimeout}
	defer slow.end()
	run := &setRun{manifestServer: s, set: &in.Body, dryRun: in.DryRun, postponed: map[string]int{}}
	if !in.DryRun {
		if err := run.dropOrphanedKeys(ctx); err != nil {
			return nil, err
		}
	}
	if err := run.commit(ctx, slow); err != nil {
		return nil, err
	}
	rest.MarkAudited(ctx) // each change has its own entry
	out := &Response[meta.ManifestResults]{}
	for _, st := range run.steps {
		if in.DryRun {
			if err := st.describeEffects(ctx, slow); err != nil {
				return nil, err
			}
		} else if st.afterCommit != nil {
			st.afterCommit()
		}
		if err := st.hideStoredCredentials(); err != nil {
			return nil, err
		}
		st.result.Warnings = st.Warnings
		out.Body.Items = append(out.Body.Items, st.result)
	}
	return out, nil
}

// validateSet checks what does not depend on the store.
func (s *manifestServer) validateSet(set *meta.ManifestSet) (errs field.ErrorList) {
	name, items := field.NewPath("name"), field.NewPath("items")
	switch {
	case len(set.Items) == 0:
		return field.ErrorList{field.Required(items, "an empty set is neither applied nor pruned")}
	case len(set.Items) > maxSetItems:
		return field.ErrorList{field.TooMany(items, len(set.Items), maxSetItems)}
	case set.Name != "":
		errs = invalidValue(name, set.Name, validation.IsDNS1123Label(set.Name))
	case set.Prune:
		errs = append(errs, field.Required(name, "only a named set can be pruned"))
	}
	seen := map[meta.ObjectReference]bool{}
	for i, item := range set.Items {
		path := items.Index(i)
		switch rank := s.rank(item.Kind); {
		case rank < 0:
			errs = append(errs, field.NotFound(path.Child("kind"), Truncate(item.Kind)))
		case s.ordered[rank].Describe().Nested() != (item.Parent != ""):
			errs = append(errs, field.Invalid(path.Child("parent"), Truncate(item.Parent), "must be set if, and only if, the kind requires a parent"))
		case seen[item.ObjectReference] && item.Name != "":
			errs = append(errs, field.Duplicate(path.Child("name"), Truncate(item.Name)))
		case len(item.Spec) > maxSpecBytes:
			errs = append(errs, field.TooLong(path.Child("spec"), "", maxSpecBytes))
		}
		seen[item.ObjectReference] = true
	}
	return errs
}

// commit applies the set in one transaction. An object may be valid only after a later one has changed,
// as when the default moves from one address pool to another. So the steps that fail are moved to the
// end, for as long as that helps.
func (run *setRun) commit(ctx context.Context, slow *slowWork) error {
	var failed []*step
	for range maxSetOrders {
		err := transact(ctx, run.Store, run.dryRun, slow, func(tx *Tx) error { return run.attempt(ctx, tx) })
		if !errors.Is(err, errStepFailed) {
			return err
		}
		failing := slices.DeleteFunc(slices.Clone(run.steps), func(st *step) bool { return st.problem == nil })
		if failed != nil && len(failing) >= len(failed) {
			break
		}
		failed = failing
		for _, st := range failed {
			run.postponed[st.id]++
		}
	}
	return rejection(failed)
}

// attempt runs all steps, also after one has failed, so that all errors are reported together.
func (run *setRun) attempt(ctx context.Context, tx *Tx) (result error) {
	deadline := time.Now().Add(run.lockTimeout)
	if err := run.plan(ctx, tx); err != nil {
		return err
	}
	for _, st := range run.steps {
		if time.Now().After(deadline) {
			clear(tx.pending)
			return rest.Unavailable("storing the manifests would block other writes for more than %s; apply them in parts, without --prune", run.lockTimeout)
		}
		st.Tx = &Tx{Tx: tx.Tx, scope: fmt.Sprint(st.id, run.postponed[st.id]), results: tx.results, pending: map[computeKey]func() any{}}
		perform := run.put
		if st.item == nil {
			perform = run.prune
		}
		err := perform(ctx, st)
		maps.Copy(tx.pending, st.Tx.pending)
		if err == nil || len(tx.pending) > 0 {
			continue // with pending computations, the attempt is repeated anyway
		}
		st.problem = run.api.Problem(ctx, err)
		if st.problem.Status >= http.StatusTooManyRequests {
			return err // not the manifest's fault
		}
		result = errStepFailed
	}
	return result
}

// plan lists the steps of an attempt in their order.
func (run *setRun) plan(ctx context.Context, r store.Reader) error {
	run.steps, run.skipped = nil, nil
	run.byObject = map[meta.ObjectReference]*step{}
	run.deleting = false
	for i := range run.set.Items {
		item := &run.set.Items[i]
		run.addStep(ctx, fmt.Sprintf("items[%d]", i), item.ObjectReference).item = item
	}
	slices.SortStableFunc(run.steps, func(a, b *step) int {
		return cmp.Or(run.rank(a.item.Kind)-run.rank(b.item.Kind), cmp.Compare(a.item.Parent, b.item.Parent), cmp.Compare(a.item.Name, b.item.Name))
	})
	if run.set.Prune {
		if err := run.planPruning(ctx, r); err != nil {
			return err
		}
	}
	slices.SortStableFunc(run.steps, func(a, b *step) int { return run.postponed[a.id] - run.postponed[b.id] })
	return nil
}

func (run *setRun) addStep(ctx context.Context, id string, ref meta.ObjectReference) *step {
	st := &step{id: id, kind: run.ordered[run.rank(ref.Kind)], result: meta.ManifestResult{Object: ref}}
	st.request = Request{
		Parent: ref.Parent, Name: ref.Name, DryRun: run.dryRun,
		kinds: run.kinds, reveal: run.reveals(ctx, st.kind.Describe()), set: &st.SetWrite,
	}
	run.steps = append(run.steps, st)
	run.byObject[ref] = st
	return st
}

// put applies the manifest of a step.
func (run *setRun) put(ctx context.Context, st *step) error {
	k := st.kind.Describe()
	if run.Authorize(ctx, k.readRole()) != nil {
		return rest.InsufficientRole("%s require the %s role", words(k.Plural), k.readRole())
	}
	live, err := run.lookup(ctx, st.Tx, st.kind, st.item.ObjectReference)
	if err != nil {
		return err
	}
	previous, err := loadAppliedKeys(st.Tx, run.set.Name, live)
	if err != nil {
		return err
	}
	desired, keys, err := k.merge(st.item, live, previous)
	if err != nil {
		return err
	}
	if live == nil {
		live, err = run.create(ctx, st, &desired)
	} else {
		err = run.update(ctx, st, &desired, live)
	}
	recordsKeys := live != nil && !run.set.CreateOnly && run.Authorize(ctx, k.writeRole()) == nil
	if err != nil || !recordsKeys {
		return err
	}
	keys.Owner = run.otherOwner(live)
	return keys.save(st.Tx, run.set.Name, live.Stored, previous)
}

// otherOwner returns the name of the set that may prune live, if this is another named set.
func (run *setRun) otherOwner(live *Declared) string {
	if owner := live.Annotations[meta.AnnotationSet]; run.set.Name != "" && owner != run.set.Name {
		return owner
	}
	return ""
}

// create returns the new object, or nil if it is skipped.
func (run *setRun) create(ctx context.Context, st *step, desired *meta.Manifest) (*Declared, error) {
	k := st.kind.Describe()
	if reason := run.reasonToSkip(st); reason != "" {
		st.result.Action = meta.ActionSkipped
		st.Warnings = append(st.Warnings, "not created: "+reason)
		run.skipped = append(run.skipped, st)
		return nil, st.kind.CheckSpec(desired.Spec)
	}
	if run.set.Name != "" && k.Manifests.Exported {
		desired.Annotations[meta.AnnotationSet] = run.set.Name
	}
	err := run.write(ctx, st, meta.VerbCreate, func(ctx context.Context) error { return st.kind.Put(ctx, &st.SetWrite, desired, nil) })
	if parent := run.byObject[k.parentOf(desired.ObjectReference)]; parent != nil && parent.problem != nil && errors.Is(err, store.ErrNotFound) {
		return nil, rest.BadRequest("cannot be checked until its %s is valid", words(k.Parent.Singular))
	}
	if err != nil {
		return nil, err
	}
	created, err := run.lookup(ctx, st.Tx, st.kind, desired.ObjectReference)
	if created == nil {
		return nil, err
	}
	st.result.Action = meta.ActionCreated
	st.result.After = &created.Manifest
	if !run.dryRun { // a generated name would not be the same again
		st.result.Object = created.ObjectReference
	}
	return created, nil
}

// reasonToSkip says why the object of a step cannot be created yet, or returns "".
func (run *setRun) reasonToSkip(st *step) string {
	if reason := st.item.Annotations[meta.AnnotationIncomplete]; reason != "" {
		return reason
	}
	k := st.kind.Describe()
	needed := []meta.ObjectReference{k.parentOf(st.item.ObjectReference)}
	for path, kind := range k.Manifests.References {
		meta.VisitField(parseSpec(st.item.Spec), path, func(holder map[string]any, key string) {
			name, _ := holder[key].(string)
			needed = append(needed, meta.ObjectReference{Kind: kind, Name: name})
		})
	}
	for _, other := range run.skipped {
		ref := other.item.ObjectReference
		if st.buildsOn(other) || slices.Contains(needed, ref) {
			return fmt.Sprintf("it needs %s, which was skipped", ref)
		}
	}
	return ""
}

// buildsOn reports whether the object of other has the same parent, and a kind that is applied earlier.
// For example, a node group must not install machines without one of its tenant's patches.
func (st *step) buildsOn(other *step) bool {
	k, earlier := st.kind.Describe(), other.kind.Describe()
	sameParent := k.Nested() && k.parentOf(st.item.ObjectReference) == earlier.parentOf(other.item.ObjectReference)
	return sameParent && earlier.Manifests.Order < k.Manifests.Order
}

func (run *setRun) update(ctx context.Context, st *step, desired *meta.Manifest, live *Declared) error {
	switch {
	case run.set.CreateOnly:
		return st.kind.Describe().nameError(store.ErrExists, live.Name)
	case live.Deleting:
		return rest.Conflict("the resource is being deleted; apply it after 'freehold wait %s/%s --for=delete'", st.kind.Describe().Singular, live.Stored.Name)
	}
	if i := slices.IndexFunc(run.skipped, st.buildsOn); i >= 0 {
		return rest.Conflict("it exists and would run without %s; complete or remove that manifest", run.skipped[i].result.Object)
	}
	if owner := run.otherOwner(live); owner != "" {
		st.Warnings = append(st.Warnings, fmt.Sprintf("it belongs to the set %q; to move it, change its annotation %s", owner, meta.AnnotationSet))
	}
	if run.set.Prune && live.Annotations[meta.AnnotationSet] == "" && st.kind.Describe().Manifests.Exported {
		st.Warnings = append(st.Warnings, fmt.Sprintf(
			"not created by this set, so never pruned; to hand one over: freehold annotate KIND/NAME %s=%s", meta.AnnotationSet, run.set.Name))
	}
	if meta.Protected(live.Annotations) && !meta.Protected(desired.Annotations) {
		st.Warnings = append(st.Warnings, "the manifest lifts its protection")
	}
	st.result.Action = meta.ActionUnchanged
	if sameManifest(desired, &live.Manifest) {
		return nil
	}
	err := run.write(ctx, st, meta.VerbUpdate, func(ctx context.Context) error { return st.kind.Put(ctx, &st.SetWrite, desired, live) })
	if err != nil {
		return err
	}
	updated, err := run.lookup(ctx, st.Tx, st.kind, live.ObjectReference)
	if updated != nil && (updated.Generation != live.Generation || !sameManifest(&updated.Manifest, &live.Manifest)) {
		st.result.Action = meta.ActionConfigured
		st.result.Before, st.result.After = &live.Manifest, &updated.Manifest
	}
	return err
}

// write authorizes and audits f like a separate request with the given verb.
func (run *setRun) write(ctx context.Context, st *step, verb meta.Verb, f func(context.Context) error) error {
	k := st.kind.Describe()
	switch {
	case slices.Contains(k.CustomVerbs, verb):
		return rest.BadRequest("a manifest cannot %s %s; use 'freehold %[1]s %[3]s'", verb, words(k.Plural), k.Singular)
	case !k.Serves(verb):
		return rest.BadRequest("%s do not support %s", k.Plural, verb)
	case run.Authorize(ctx, k.writeRole()) != nil:
		return rest.InsufficientRole("changing %s requires the %s role", words(k.Plural), k.writeRole())
	}
	action := string(verb) + "-" + k.Singular
	if k.OperationIDs != nil {
		action = k.OperationIDs.Replace(action)
	}
	ctx = rest.WithOperationID(ctx, action)
	return run.audited(openTransaction{tx: st.Tx.Tx}).Update(ctx, func(tx store.Tx) error {
		st.Tx.Tx = tx
		return f(ctx)
	})
}

// openTransaction is a store whose updates are part of a transaction in progress. It supports only Update.
type openTransaction struct {
	store.Store
	tx store.Tx
}

func (o openTransaction) Update(_ context.Context, f func(store.Tx) error) error { return f(o.tx) }

// describeEffects completes the result of a dry run.
func (st *step) describeEffects(ctx context.Context, slow *slowWork) (err error) {
	effects := &meta.DryRun{Machines: []meta.MachineDifference{}}
	if st.after != nil {
		if err := slow.begin(ctx); err != nil {
			return err
		}
		if effects, err = st.after.Diff(ctx, st.before); err != nil {
			return fmt.Errorf("preview %s: %w", st.result.Object, err)
		}
	}
	effects.Consequences = st.Consequences
	st.result.DryRun = effects
	return nil
}

// rejection combines the problems of the failed steps. The first one determines the status.
func rejection(failed []*step) error {
	var causes []rest.Cause
	for _, st := range failed {
		switch {
		case st.item == nil:
			causes = append(causes, rest.Cause{Field: "prune", Message: st.id + ": " + st.problem.Message})
		case len(st.problem.Causes) == 0 || st.problem.Status == http.StatusConflict:
			causes = append(causes, rest.Cause{Field: st.id, Message: st.problem.Message})
		default:
			for _, c := range st.problem.Causes {
				causes = append(causes, rest.Cause{Field: strings.TrimSuffix(st.id+"."+c.Field, "."), Message: c.Message})
			}
		}
	}
	p := rest.Invalid(causes...)
	p.Causes = causes[:min(len(causes), maxSetCauses)]
	first := failed[0]
	k := first.kind.Describe()
	p.SubjectKind, p.Subject = k.Storage.Name, Truncate(k.storedName(first.request.Ref))
	if status := first.problem.Status; status == http.StatusForbidden || status == http.StatusConflict {
		p.Status = status
		p.Reason = ""
		p.Header = first.problem.Header
	}
	return p
}
