package resource

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

// Creator implements --dry-run and -o for a "create KIND" command.
type Creator struct {
	Output *cmdutil.Output

	registry *Registry
	dryRun   string
	// name is the name of the created object, which the server may have chosen.
	name string
}

// CreatorFlags defines --dry-run and -o.
func (r *Registry) CreatorFlags(cmd *cobra.Command) *Creator {
	return r.newCreator(cmd, r.FormatFlag(cmd, "name"))
}

// TokenCreatorFlags is like [Registry.CreatorFlags] without -o name, which would lose a secret that is
// shown only once.
func (r *Registry) TokenCreatorFlags(cmd *cobra.Command) *Creator {
	return r.newCreator(cmd, r.FormatFlag(cmd))
}

func (r *Registry) newCreator(cmd *cobra.Command, output *cmdutil.Output) *Creator {
	c := &Creator{registry: r, Output: output}
	cmd.Flags().StringVar(&c.dryRun, "dry-run", dryRunNone, "create nothing: 'server' validates the object, 'client' does not send it")
	cmd.Flags().Lookup("dry-run").NoOptDefVal = dryRunServer
	cmdutil.CompleteFlag(cmd, "dry-run", dryRunNone, dryRunClient, dryRunServer)
	cmd.PreRunE = func(*cobra.Command, []string) error { return checkDryRun(c.dryRun) }
	return c
}

// DryRun reports whether the command must call [Creator.Preview] instead of creating the object.
func (c *Creator) DryRun() bool { return c.dryRun != dryRunNone }

// ClientOnly reports whether the object must not be sent to the server.
func (c *Creator) ClientOnly() bool { return c.dryRun == dryRunClient }

// Action is like [Registry.Action]. With -o, the messages of run go to standard error, and the created
// object is printed afterward.
func (c *Creator) Action(cmd *cobra.Command, parent string, run func(context.Context, *client.Client, Target) error) *cobra.Command {
	r := c.registry
	return r.Action(cmd, parent, func(ctx context.Context, api *client.Client, t Target) error {
		if c.DryRun() || c.Output.Tabular() {
			return run(ctx, api, t)
		}
		stdout := r.Out
		r.Out = r.Err
		err := run(ctx, api, t)
		r.Out = stdout
		if err != nil {
			return err
		}
		t.Name = cmp.Or(c.name, t.Name)
		return r.Print(ctx, c.Output, t)
	})
}

// Created reports the creation of an object whose name the server may have chosen.
func (c *Creator) Created(t Target) {
	c.name = t.Name
	c.registry.Printf("%s created\n", t)
}

// Preview prints the result of a dry run, which in a structured format is a manifest for apply. object
// is the [meta.Resource] that the command would create.
func (c *Creator) Preview(ctx context.Context, t Target, object any) error {
	var o meta.Object
	if err := json.Unmarshal(mustJSON(object), &o); err != nil {
		return fmt.Errorf("decode %s: %w", t, err)
	}
	if !c.ClientOnly() {
		if err := t.addDefaults(ctx, &o); err != nil {
			return err
		}
	}
	t.Name = o.Metadata.Name
	switch {
	case c.Output.Tabular():
		c.registry.Printf("%s created (dry run)\n", t)
	case !c.Output.Structured():
		c.registry.Printf("%s\n", t)
	case t.Name == "" && t.Kind.Matches == nil:
		return cmdutil.Usagef("a manifest needs a name: give NAME, or let the server choose one with --dry-run=server")
	default:
		return c.Output.Print(t.newManifest(&o))
	}
	return nil
}

// addDefaults validates a new object on the server, and adds the defaults of its name and spec.
func (t Target) addDefaults(ctx context.Context, o *meta.Object) error {
	objects, ok := t.collection().(restCollection)
	if !ok {
		return nil // the Hub's API has no dry run
	}
	result, err := objects.DryRun().Create(ctx, o)
	if err != nil {
		return err
	}
	if t.Kind.Matches == nil { // otherwise, only the server may name the object
		o.Metadata.Name = result.Metadata.Name
	}
	spec := map[string]any{}
	maps.Copy(spec, unstructured(o.Spec)) // the result lacks write-only fields
	for name, value := range unstructured(result.Spec) {
		if value != meta.Redacted {
			spec[name] = value
		}
	}
	o.Spec = mustJSON(spec)
	return nil
}

// newManifest returns the manifest of an object that does not exist yet.
func (t Target) newManifest(o *meta.Object) map[string]any {
	metadata := map[string]any{}
	if t.Name != "" {
		metadata["name"] = t.Name
	}
	if len(o.Metadata.Labels) > 0 {
		metadata["labels"] = o.Metadata.Labels
	}
	if len(o.Metadata.Annotations) > 0 {
		metadata["annotations"] = o.Metadata.Annotations
	}
	document := map[string]any{"apiVersion": meta.APIVersion, "kind": t.Kind.Kind, "metadata": metadata, "spec": o.Spec}
	if t.Kind.scoped() {
		document[t.Kind.parent.Singular] = t.Parent
	}
	return document
}
