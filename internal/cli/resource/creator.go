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
// is the [meta.Resource] that the command would create. Unlike [Creator.CreateAll], it uses the kind's own
// route, because a set cannot create tokens.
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
	m := &meta.Manifest{Labels: o.Metadata.Labels, Annotations: o.Metadata.Annotations, Spec: o.Spec}
	return c.print(outcome{t, meta.ManifestResult{Action: meta.ActionCreated, After: m}})
}

// NewManifest returns the manifest of a new object. It panics if spec cannot be marshaled.
func NewManifest(kind, parent string, m meta.Metadata, spec any) meta.Manifest {
	return meta.Manifest{Kind: kind, Parent: parent, Name: m.Name, Labels: m.Labels, Spec: mustJSON(spec)}
}

// CreateAll creates all of objects or none, and prints the result. It honors --dry-run and -o.
func (c *Creator) CreateAll(ctx context.Context, objects []meta.Manifest) (err error) {
	a := c.applier()
	var manifests []*manifest
	var outcomes []outcome
	for _, o := range objects {
		t, err := a.targetAt(ctx, o.ObjectReference)
		if err != nil {
			return err
		}
		m := &manifest{Target: t, source: t.String(), labels: map[string]*string{}, spec: o.Spec}
		for key, value := range o.Labels {
			m.labels[key] = &value
		}
		manifests = append(manifests, m)
		outcomes = append(outcomes, outcome{t, meta.ManifestResult{Action: meta.ActionCreated, After: &o}})
	}
	if !c.ClientOnly() {
		if outcomes, err = a.apply(ctx, manifests); err != nil {
			return err
		}
	}
	for _, o := range outcomes {
		o.qualified = !c.Output.Tabular()
		if err := c.print(o); err != nil {
			return err
		}
	}
	return nil
}

// print reports a new object in the selected format.
func (c *Creator) print(o outcome) error {
	switch {
	case c.Output.Tabular():
		c.applier().printOutcomes([]outcome{o})
	case !c.Output.Structured():
		c.registry.Printf("%s\n", o.Target)
	case o.Name == "" && o.Kind.Matches == nil:
		return cmdutil.Usagef("a manifest needs a name: give NAME, or let the server choose one with --dry-run=server")
	default:
		return c.Output.Print(o.documentOf(o.After))
	}
	return nil
}

func (c *Creator) applier() *applier {
	return &applier{Registry: c.registry, set: meta.ManifestSet{CreateOnly: true}, dryRun: c.dryRun}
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

// documentOf returns the manifest of t in the format of a file.
func (t Target) documentOf(m *meta.Manifest) map[string]any {
	metadata := map[string]any{}
	if t.Name != "" {
		metadata["name"] = t.Name
	}
	if len(m.Labels) > 0 {
		metadata["labels"] = m.Labels
	}
	if len(m.Annotations) > 0 {
		metadata["annotations"] = m.Annotations
	}
	document := map[string]any{"apiVersion": meta.APIVersion, "kind": t.Kind.Kind, "metadata": metadata, "spec": m.Spec}
	if t.Kind.scoped() {
		document[t.Kind.parent.Singular] = t.Parent
	}
	return document
}
