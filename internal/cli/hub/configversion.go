package hub

import (
	"context"
	"io"
	"reflect"

	"github.com/spf13/cobra"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

type configVersionSpec struct {
	Engine      hubv1.Engine `json:"engine" enum:"benthos,process,node" doc:"The engine that runs the content."`
	Description string       `json:"description,omitempty" doc:"A note from the publisher."`
	Content     string       `json:"content,omitempty" doc:"The configuration."`
}

type configVersionStatus struct {
	resource.Status
	Digest string `json:"digest" doc:"The SHA-256 digest of the content."`
	Size   int    `json:"size" doc:"The size of the content in bytes."`
	User   string `json:"user" doc:"The user who published it."`
}

func configVersionKind() *resource.Kind {
	return &resource.Kind{
		Kind: "ConfigVersion", Singular: "config-version", Plural: "config-versions", ShortNames: []string{"cv", "config"},
		Description: "An immutable configuration of a stream or node. The same content always has the same version.",
		Path:        "/api/v1/config-versions",
		Verbs:       []meta.Verb{meta.VerbList, meta.VerbGet},
		Columns: []meta.Column{
			nameColumn,
			{Name: "ENGINE", JSONPath: "{.spec.engine}"},
			{Name: "SIZE", JSONPath: "{.status.size}"},
			{Name: "USER", JSONPath: "{.status.user}"},
			ageColumn,
			{Name: "DESCRIPTION", JSONPath: "{.spec.description}"},
			{Name: "DIGEST", JSONPath: "{.status.digest}", Wide: true},
		},
		DefaultLimit: 50,
		Type:         reflect.TypeFor[meta.Resource[configVersionSpec, configVersionStatus]](),
		Open: func(c *client.Client, _ string) resource.Collection {
			return configVersions{hub: c.Hub()}
		},
	}
}

type configVersions struct {
	resource.ReadOnly
	hub client.Hub
}

func configVersionObject(v *hubv1.ConfigVersion) *meta.Object {
	return resource.NewObject(
		meta.Metadata{Name: v.ConfigVersion, Generation: 1, CreatedAt: v.CreatedAt},
		configVersionSpec{v.Engine, v.Description, v.Content},
		configVersionStatus{resource.NewStatus(1, true, "Published", "", v.CreatedAt), v.Digest, v.Size, v.Principal})
}

func (c configVersions) Get(ctx context.Context, name string) (*meta.Object, error) {
	v, err := c.hub.Config(ctx, name)
	if err != nil {
		return nil, err
	}
	return configVersionObject(v), nil
}

func (c configVersions) List(ctx context.Context, q resource.Query) ([]meta.Object, error) {
	versions, err := c.hub.Configs(ctx, hubv1.Engine(q.Field("spec.engine")), q.ServerLimit("spec.engine"))
	if err != nil {
		return nil, err
	}
	items := resource.Convert(versions, configVersionObject)
	if q.Brief {
		return items, nil
	}
	for i := range items { // lists omit the content
		full, err := c.Get(ctx, items[i].Metadata.Name)
		if err != nil {
			return nil, err
		}
		items[i] = *full
	}
	return items, nil
}

func (a *app) createConfigVersionCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "config-version -f FILE",
		Aliases: []string{"cv"},
		Short:   "Validate and publish a stream or node configuration",
		Example: "  freehold create config-version -f orders.yaml --dry-run\n  freehold create config-version -f orders.yaml -o jsonpath={.metadata.name}",
		Args:    cmdutil.MaxArgs(0),
	}
	var f configFlags
	f.add(cmd)
	_ = cmd.MarkFlagRequired("filename")
	creator := a.CreatorFlags(cmd)
	output := creator.Output
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, _ []string) error {
		if creator.DryRun() && !output.Tabular() {
			return cmdutil.Usagef("a config version has no manifest; put the configuration in that of a stream, rollout or node")
		}
		if creator.ClientOnly() {
			return cmdutil.Usagef("only the server can check a configuration; use --dry-run=server")
		}
		version, summary, err := a.publishFile(ctx, c.Hub(), &f, creator.DryRun())
		if err != nil || output.Tabular() {
			a.Printf("%s", summary)
			return err
		}
		t, err := a.Resolve(ctx, "config-version", version, nil)
		if err != nil {
			return err
		}
		return a.Print(ctx, output, t)
	})
	return cmd
}

func (a *app) exportCommand() *cobra.Command {
	return a.Action(&cobra.Command{
		Use:     "config-version NAME",
		Aliases: []string{"config-versions", "cv"},
		Short:   "Print the content of a config version",
		Example: "  freehold export config-version cfg-17 > orders.yaml",
	}, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		v, err := c.Hub().Config(ctx, t.Name)
		if err != nil {
			return err
		}
		_, err = io.WriteString(a.Out, v.Content)
		return err
	})
}
