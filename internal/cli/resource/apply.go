package resource

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

const (
	dryRunNone   = "none"
	dryRunClient = "client"
	dryRunServer = "server"

	maxConflictRetries = 10
)

func (r *Registry) applyCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "apply -f FILE|DIRECTORY|-",
		Short: "Create or update resources from manifests",
		Long: `Create or update resources from YAML or JSON manifests, such as the output of 'get -o yaml'.

Each document has kind, metadata and spec. A resource with a parent names it in a top-level field,
such as "tenant: prod" or "node: local". Parents are applied first.

The manifest replaces the whole spec. Labels and annotations are merged; null removes one.
Status and server-owned metadata are ignored. Apply never deletes a resource.

Reapplying a manifest changes nothing, except that a user's spec.password is set again, which ends
that user's sessions. Use spec.passwordHash to avoid that.`,
		Example: "  freehold apply -f prod.yaml --dry-run\n  freehold apply -f site/ && freehold wait -f site/",
		Args:    cmdutil.MaxArgs(0),
	}
	files := r.filenameFlag(cmd)
	dryRun := cmd.Flags().String("dry-run", dryRunNone, "change nothing: 'server' validates the changes, 'client' only compares")
	cmd.Flags().Lookup("dry-run").NoOptDefVal = dryRunServer
	r.YesFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if !slices.Contains([]string{dryRunNone, dryRunClient, dryRunServer}, *dryRun) {
			return cmdutil.Usagef("--dry-run must be none, server or client, not %q", *dryRun)
		}
		return r.applyFiles(cmd.Context(), *files, applier{dryRun: *dryRun}, func(t Target, c change) {
			outcome := c.outcome("configured")
			if *dryRun != dryRunNone {
				outcome += " (dry run)"
			}
			r.Printf("%s %s\n", t, outcome)
			r.printConsequences("  ", c.after)
		})
	}
	return cmd
}

// CreateCommand returns "create -f", to which callers add a subcommand for each kind.
func (r *Registry) CreateCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "create -f FILE|DIRECTORY|-",
		Short:   "Create resources from flags or manifests",
		Example: "  freehold create tenant prod --control-planes 1 --workers 2\n  freehold create -f prod.yaml",
		Args:    cmdutil.UnknownCommand,
	}
	files := r.filenameFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if len(*files) == 0 {
			return cmd.Help()
		}
		return r.applyFiles(cmd.Context(), *files, applier{dryRun: dryRunNone, createOnly: true}, func(t Target, _ change) {
			r.Printf("%s created\n", t)
		})
	}
	return cmd
}

// change is the result of a write. before is nil for a new object.
type change struct {
	before, after *meta.Object
	// confirmed is the result of [Hooks.ConfirmLabels].
	confirmed bool
}

// outcome returns "created", "unchanged", or the given word for an update.
func (c change) outcome(updated string) string {
	switch {
	case c.before == nil:
		return "created"
	case c.confirmed || differs(c.before, c.after):
		return updated
	}
	return "unchanged"
}

type applier struct {
	dryRun     string
	createOnly bool
	created    map[Target]bool // true if an earlier manifest created the object, even in a dry run
}

func (r *Registry) applyFiles(ctx context.Context, files []string, a applier, report func(Target, change)) error {
	manifests, err := r.readManifests(ctx, files)
	if err != nil {
		return err
	}
	a.created = map[Target]bool{}
	return forEach(ctx, r, manifests, func(m *manifest) error {
		c, err := a.apply(ctx, m)
		if err != nil {
			return fmt.Errorf("%s: %w", m.source, err)
		}
		if a.dryRun == dryRunNone {
			m.Name = c.after.Metadata.Name
		}
		a.created[m.Target] = c.before == nil
		report(m.Target, c)
		return nil
	})
}

func (a applier) apply(ctx context.Context, m *manifest) (change, error) {
	if err := m.resolveName(ctx); err != nil {
		return change{}, err
	}
	if m.Name == "" {
		return a.create(ctx, m)
	}
	merge := func(o *meta.Object) error {
		switch {
		case a.createOnly:
			return errors.New("the resource already exists")
		case o.Metadata.DeletionTimestamp != nil:
			t := m.Target
			t.qualified = true
			return fmt.Errorf("the resource is being deleted; apply it after 'freehold wait %s --for=delete'", t)
		}
		m.mergeInto(o)
		return nil
	}
	c, err := m.modify(ctx, a.dryRun, merge)
	if c.before != nil || !client.IsNotFound(err) {
		return c, err
	}
	c, err = a.create(ctx, m)
	if isConflict(err) {
		if _, getErr := m.Get(ctx); getErr == nil { // created concurrently
			return m.modify(ctx, a.dryRun, merge)
		}
	}
	return c, err
}

func (a applier) create(ctx context.Context, m *manifest) (change, error) {
	dryRun := a.dryRun
	if dryRun != dryRunNone && m.Kind.scoped() {
		parent := Target{Kind: m.Kind.parent, Name: m.Parent}
		if a.created[parent] {
			dryRun = dryRunClient // the server cannot validate the child of a missing parent
		} else if _, err := parent.Get(ctx); err != nil {
			return change{}, err
		}
	}
	if dryRun == dryRunServer && a.refersToCreated(m) {
		dryRun = dryRunClient // the server would reject the missing reference
	}
	desired := &meta.Object{Metadata: meta.Metadata{Name: m.Name}}
	m.mergeInto(desired)
	after, err := m.write(ctx, desired, nil, dryRun)
	return change{after: after}, err
}

// refersToCreated reports whether m may refer to an object that an earlier manifest creates. An
// omitted reference counts, because the server may default it.
func (a applier) refersToCreated(m *manifest) bool {
	for t, created := range a.created {
		if path, ok := m.Kind.References[t.Kind.Kind]; ok && created {
			if name := evaluate(path, unstructured(m.spec)); name == "" || name == t.Name {
				return true
			}
		}
	}
	return false
}

// write stores desired unless it equals live, which is nil for a new object.
func (t Target) write(ctx context.Context, desired, live *meta.Object, dryRun string) (*meta.Object, error) {
	if normalize := t.Kind.Normalize; normalize != nil {
		if err := normalize(ctx, t.Kind.client, desired, live); err != nil {
			return nil, err
		}
	}
	verb := meta.VerbUpdate
	if live == nil {
		verb = meta.VerbCreate
	} else if !differs(live, desired) {
		return live, nil
	}
	if err := t.Kind.require(verb); err != nil || dryRun == dryRunClient {
		return desired, err
	}
	if live != nil && dryRun == dryRunNone {
		if err := t.confirm(ctx, func(c restCollection) (*meta.Object, error) { return c.Update(ctx, desired) }); err != nil {
			return nil, err
		}
	}
	return t.collection().Write(ctx, desired, live, dryRun == dryRunServer)
}

// confirm asks the user before an update that would destroy something, such as a scale-down. It
// finds that out by calling update with a collection that makes only dry runs.
func (t Target) confirm(ctx context.Context, update func(restCollection) (*meta.Object, error)) error {
	objects, ok := t.collection().(restCollection)
	if !ok {
		return nil
	}
	return t.Kind.env.ConfirmDryRun(ctx, func() (*meta.DryRun, error) {
		o, err := update(restCollection{objects.DryRun()})
		if err != nil {
			return nil, err
		}
		return o.DryRun, nil
	})
}

// modify reads, mutates and writes the object, and retries after a concurrent write. mutate
// receives a shallow copy, so it must replace maps instead of changing them.
func (t Target) modify(ctx context.Context, dryRun string, mutate func(*meta.Object) error) (change, error) {
	var c change
	var writeErr error
	for range maxConflictRetries {
		live, err := t.Get(ctx)
		if err != nil {
			return c, err
		}
		// If the object is unchanged since the last attempt, no concurrent write caused the conflict,
		// and retrying would not help.
		if c.before != nil && reflect.DeepEqual(c.before.Metadata, live.Metadata) {
			break
		}
		c.before = live
		desired := *live
		if err := mutate(&desired); err != nil {
			return c, err
		}
		c.after, writeErr = t.write(ctx, &desired, live, dryRun)
		if !isConflict(writeErr) {
			break
		}
	}
	return c, writeErr
}

func isConflict(err error) bool { return client.IsConflict(err) || client.IsGenerationConflict(err) }
