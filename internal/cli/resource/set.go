package resource

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

// applier sends manifests to the server, which stores all of them or none.
type applier struct {
	*Registry
	set    meta.ManifestSet
	dryRun string
}

// outcome is the result for one object of a set.
type outcome struct {
	Target
	meta.ManifestResult
}

// setFlags defines --set and --prune.
func (a *applier) setFlags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&a.set.Name, "set", "", "`name` of this set of manifests, which is recorded on the objects that it creates")
	cmd.Flags().BoolVar(&a.set.Prune, "prune", false, "delete the objects that --set has created and that the manifests no longer declare")
}

func (a *applier) dryRunFlag(cmd *cobra.Command) {
	cmd.Flags().StringVar(&a.dryRun, "dry-run", dryRunNone, "change nothing: 'server' validates the changes, 'client' only compares")
	cmd.Flags().Lookup("dry-run").NoOptDefVal = dryRunServer
}

func checkDryRun(mode string) error {
	if !slices.Contains([]string{dryRunNone, dryRunClient, dryRunServer}, mode) {
		return cmdutil.Usagef("--dry-run must be none, server or client, not %q", mode)
	}
	return nil
}

func (a *applier) applyFiles(ctx context.Context, files []string) ([]outcome, error) {
	if err := checkDryRun(a.dryRun); err != nil {
		return nil, err
	}
	switch {
	case a.set.Prune && a.set.Name == "":
		return nil, cmdutil.Usagef("--prune requires --set NAME, and deletes only what was created with that name")
	case a.set.Prune && a.dryRun == dryRunClient:
		return nil, cmdutil.Usagef("only the server knows what --prune deletes; use --dry-run=server")
	}
	manifests, err := a.readManifests(ctx, files, a.set.Prune)
	if err != nil {
		return nil, err
	}
	return a.apply(ctx, manifests)
}

func (a *applier) apply(ctx context.Context, manifests []*manifest) (outcomes []outcome, _ error) {
	var sent []*manifest
	err := forEach(ctx, a.Registry, manifests, func(m *manifest) error {
		if err := m.resolveName(ctx, a.set.Name); err != nil {
			return fmt.Errorf("%s: %w", m.source, err)
		}
		writable := m.Kind.Supports(meta.VerbCreate) || m.Kind.Supports(meta.VerbUpdate)
		if writable && a.dryRun != dryRunClient {
			sent = append(sent, m)
			return nil
		}
		action, err := a.compare(ctx, m)
		if err != nil {
			return fmt.Errorf("%s: %w", m.source, err)
		}
		outcomes = append(outcomes, outcome{m.Target, meta.ManifestResult{Action: action}})
		return nil
	})
	if err != nil {
		return nil, err
	}
	if len(sent) == 0 && !a.set.Prune {
		return outcomes, nil
	}
	results, err := a.send(ctx, sent)
	if err != nil {
		return nil, a.reportRejection(err, sent)
	}
	warnings := notices{limit: 10}
	for _, result := range results {
		t, err := a.targetAt(ctx, result.Object)
		if err != nil {
			return nil, err
		}
		t.qualified = result.Action == meta.ActionPruned // no manifest names its parent
		for _, warning := range result.Warnings {
			warnings.add(t, warning)
		}
		outcomes = append(outcomes, outcome{t, result})
	}
	a.Notef("%s", warnings.format("Warning: "))
	return outcomes, nil
}

func (r *Registry) targetAt(ctx context.Context, ref meta.ObjectReference) (Target, error) {
	k, err := r.Lookup(ctx, ref.Kind)
	return Target{Kind: k, Parent: ref.Parent, Name: ref.Name}, err
}

// compare predicts the effect of a manifest without sending it.
func (a *applier) compare(ctx context.Context, m *manifest) (meta.ManifestAction, error) {
	if m.Name != "" {
		c, err := m.modify(ctx, dryRunClient, func(o *meta.Object) error {
			if a.set.CreateOnly {
				return errors.New("the resource already exists")
			}
			m.mergeInto(o)
			return nil
		})
		if err == nil {
			return meta.ManifestAction(c.outcome(string(meta.ActionConfigured))), nil
		}
		if c.before != nil || !client.IsNotFound(err) {
			return "", err
		}
	}
	if m.annotations[meta.AnnotationIncomplete] != nil {
		return meta.ActionSkipped, nil
	}
	return meta.ActionCreated, m.Kind.require(meta.VerbCreate)
}

// send applies manifests, after asking the user once about everything that they would destroy.
func (a *applier) send(ctx context.Context, manifests []*manifest) ([]meta.ManifestResult, error) {
	c, err := a.Client()
	if err != nil {
		return nil, err
	}
	set := a.set
	for _, m := range manifests {
		set.Items = append(set.Items, m.item())
	}
	if a.dryRun == dryRunServer {
		return c.ApplyManifests(ctx, set, true)
	}
	preview := func() (*meta.DryRun, error) {
		results, err := c.ApplyManifests(ctx, set, true)
		all := &meta.DryRun{}
		for _, result := range results {
			all.Consequences = append(all.Consequences, cmp.Or(result.DryRun, &meta.DryRun{}).Consequences...)
		}
		return all, err
	}
	if set.Prune && a.CannotAsk() {
		if err := a.refuseLosses(ctx, c, set); err != nil {
			return nil, err
		}
	} else if err := a.ConfirmDryRun(ctx, preview); err != nil {
		return nil, err
	}
	results, err := c.ApplyManifests(ctx, set, false)
	if err != nil && mayHaveSucceeded(err) {
		a.Notef("The server has stored either all of the manifests or none. \"freehold diff\" shows which.\n")
	}
	return results, err
}

// mayHaveSucceeded reports whether a request that failed with err may still have had its effect.
func mayHaveSucceeded(err error) bool {
	response, answered := errors.AsType[*client.Error](err)
	return !answered || response.Code >= http.StatusInternalServerError
}

// refuseLosses returns an error if the set destroys something that its manifest cannot restore. A
// missing file is too easy a mistake for that.
func (a *applier) refuseLosses(ctx context.Context, c *client.Client, set meta.ManifestSet) error {
	results, err := c.ApplyManifests(ctx, set, true)
	if err != nil {
		return err
	}
	kinds, err := a.Kinds(ctx)
	if err != nil {
		return err
	}
	reproducible := map[string]bool{}
	for _, k := range kinds {
		reproducible[k.Kind] = k.Manifests.Reproducible
	}
	var losses []string
	for _, result := range results {
		// The manifest in Git may have only the placeholder.
		redacted := result.Before != nil && strings.Contains(string(result.Before.Spec), meta.Redacted)
		for _, consequence := range cmp.Or(result.DryRun, &meta.DryRun{}).Consequences {
			restorable := reproducible[consequence.Kind] && !redacted
			if consequence.Effect.Destructive() && !restorable {
				losses = append(losses, consequence.String())
			}
		}
	}
	if len(losses) == 0 {
		return nil
	}
	return fmt.Errorf("nothing was changed; without a terminal, --prune requires --yes to:\n  %s", strings.Join(losses, "\n  "))
}

// checkSkipped returns an error with its own exit status if a manifest was skipped.
func checkSkipped(outcomes []outcome) error {
	const statusSkipped = 3
	skipped := 0
	for _, o := range outcomes {
		if o.Action == meta.ActionSkipped {
			skipped++
		}
	}
	if skipped == 0 {
		return nil
	}
	err := fmt.Errorf("skipped %d of %d manifests; supply what they lack, and apply them again", skipped, len(outcomes))
	return cmdutil.ExitError{Status: statusSkipped, Err: err}
}

func (m *manifest) item() meta.ManifestItem {
	nullKeys := func(values map[string]*string) []string {
		return slices.DeleteFunc(slices.Sorted(maps.Keys(values)), func(key string) bool { return values[key] != nil })
	}
	item := meta.ManifestItem{RemoveLabels: nullKeys(m.labels), RemoveAnnotations: nullKeys(m.annotations),
		Kind: m.Kind.Kind, Parent: m.Parent, Name: m.Name,
		Labels: mergeMap(nil, m.labels), Annotations: mergeMap(nil, m.annotations), Spec: m.spec}
	if m.Kind.EncodeSpec != nil {
		item.Spec = m.Kind.EncodeSpec(m.spec)
	}
	return item
}

var itemField = regexp.MustCompile(`^items\[(\d+)\]\.?(.*)$`)

// reportRejection prints each cause of a rejected set with its file, object and field. It returns other
// errors as they are.
func (a *applier) reportRejection(err error, sent []*manifest) error {
	rejection, ok := errors.AsType[*client.Error](err)
	if !ok || len(rejection.Causes) == 0 {
		return err
	}
	for _, cause := range rejection.Causes {
		place := cause.Field
		if match := itemField.FindStringSubmatch(place); match != nil {
			if i, err := strconv.Atoi(match[1]); err == nil && i < len(sent) {
				place = sent[i].locate(match[2])
			}
		} else if place == "name" {
			place = "--set"
		}
		a.Notef("error: %s: %s\n", place, cause.Message)
	}
	a.Notef("Nothing was changed.\n")
	return cmdutil.ErrReported
}

// locate describes where a field of m comes from. field may be empty.
func (m *manifest) locate(field string) string {
	if field == "" {
		return m.source
	}
	if file := m.files[field]; file != "" {
		field += " (" + file + ")"
	}
	return m.source + ": " + field
}

func (a *applier) printOutcomes(outcomes []outcome) {
	for _, o := range outcomes {
		text := string(o.Action)
		if o.Action == meta.ActionDeferred {
			text = "will be pruned once it is unused"
		}
		if a.dryRun != dryRunNone {
			text += " (dry run)"
		}
		a.Printf("%s %s\n", o.Target, text)
		a.printConsequences("  ", o.DryRun)
	}
}

// pruneDeferred waits until the pruned objects are gone, and then deletes those that they were using.
func (a *applier) pruneDeferred(ctx context.Context, outcomes []outcome, timeout time.Duration) error {
	targets := map[meta.ManifestAction][]Target{}
	for _, o := range outcomes {
		targets[o.Action] = append(targets[o.Action], o.Target)
	}
	deferred := targets[meta.ActionDeferred]
	if len(deferred) == 0 || a.dryRun != dryRunNone {
		return nil
	}
	if err := a.waitAll(ctx, withoutChildren(targets[meta.ActionPruned]), Deleted, timeout); err != nil {
		return fmt.Errorf("the manifests were stored, but %s is not pruned yet; apply them again later: %w", deferred[0], err)
	}
	return forEach(ctx, a.Registry, deferred, func(t Target) error {
		live, err := t.Get(ctx)
		if err == nil && live.Metadata.Annotations[meta.AnnotationSet] != a.set.Name {
			return nil // it has left the set in the meantime
		}
		if err == nil {
			_, err = t.collection().Delete(ctx, t.Name, DeleteOptions{})
		}
		if err != nil && !client.IsNotFound(err) {
			return fmt.Errorf("the manifests were stored, but %s was not pruned: %w", t, err)
		}
		a.Printf("%s pruned\n", t)
		return nil
	})
}
