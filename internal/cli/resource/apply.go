package resource

import (
	"context"
	"reflect"
	"time"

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
such as "tenant: prod" or "node: local". The order does not matter: the server validates all manifests
together, and stores all of them or none. The fields patchFile, configFile, userDataFile, valuesFile,
valueFile and manifestFile name a file, relative to the manifest, with the content of the field without
that suffix.

The manifest replaces the whole spec. Labels and annotations are merged; one is removed if it is null, or
if the object's previous manifest had it. Status and server-owned metadata are ignored. Nothing is
deleted without --prune, which deletes only what was created with the same --set. Without a terminal,
it needs --yes to destroy what a manifest cannot restore, such as a VM, tenant, image or secret. The
exit status is 3 if incomplete manifests from an export were skipped, and the others stored.

Reapplying a manifest changes nothing, except that a user's spec.password is set again, which ends
that user's sessions. Use spec.passwordHash to avoid that.`,
		Example: "  freehold apply -f prod.yaml --dry-run\n  freehold apply -f site/ && freehold wait -f site/\n  freehold apply -f site/ --set site --prune",
		Args:    cmdutil.MaxArgs(0),
	}
	files := r.filenameFlag(cmd)
	a := &applier{Registry: r}
	a.setFlags(cmd)
	a.dryRunFlag(cmd)
	r.YesFlag(cmd)
	cmd.Flag("yes").Usage = "do not ask before deleting or wiping anything; without a terminal, let --prune destroy data"
	timeout := cmd.Flags().Duration("timeout", 10*time.Minute, "with --prune, how long to wait until an object such as an image is no longer in use")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		outcomes, err := a.applyFiles(cmd.Context(), *files)
		if err != nil {
			return err
		}
		a.printOutcomes(outcomes)
		if err := a.pruneDeferred(cmd.Context(), outcomes, *timeout); err != nil {
			return err
		}
		return checkSkipped(outcomes)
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
	a := &applier{Registry: r, set: meta.ManifestSet{CreateOnly: true}}
	a.dryRunFlag(cmd)
	r.YesFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if len(*files) == 0 {
			return cmd.Help()
		}
		outcomes, err := a.applyFiles(cmd.Context(), *files)
		if err != nil {
			return err
		}
		a.printOutcomes(outcomes)
		return checkSkipped(outcomes)
	}
	return cmd
}

// change is the result of an update.
type change struct {
	before, after *meta.Object
	// confirmed is the result of [Hooks.ConfirmLabels].
	confirmed bool
}

// outcome returns updated if the object has changed, and otherwise "unchanged".
func (c change) outcome(updated string) string {
	if c.confirmed || differs(c.before, c.after) {
		return updated
	}
	return "unchanged"
}

// write stores desired unless it equals live. dryRun is dryRunNone or dryRunClient.
func (t Target) write(ctx context.Context, desired, live *meta.Object, dryRun string) (*meta.Object, error) {
	if normalize := t.Kind.Normalize; normalize != nil {
		if err := normalize(ctx, t.Kind.client, desired, live); err != nil {
			return nil, err
		}
	}
	if !differs(live, desired) {
		return live, nil
	}
	if err := t.Kind.require(meta.VerbUpdate); err != nil || dryRun == dryRunClient {
		return desired, err
	}
	if err := t.confirm(ctx, func(c restCollection) (*meta.Object, error) { return c.Update(ctx, desired) }); err != nil {
		return nil, err
	}
	return t.collection().Replace(ctx, desired, live)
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
