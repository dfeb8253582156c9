package cloud

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"strconv"

	"github.com/spf13/cobra"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

type stateVersionStatus struct {
	cloudv1.StateVersion
	resource.Status
}

func stateVersionKind() *resource.Kind {
	return &resource.Kind{
		Kind: "StateVersion", Singular: "state-version", Plural: "state-versions",
		Description: "A version of a tenant's OpenTofu state. The server keeps the last 50.",
		Parent:      "Tenant", ParentLabel: cloudv1.LabelTenant,
		Verbs: []meta.Verb{meta.VerbList, meta.VerbGet},
		Columns: []meta.Column{
			resource.LabelColumn("TENANT", cloudv1.LabelTenant),
			{Name: "NAME", JSONPath: "{.metadata.name}"},
			{Name: "CURRENT", JSONPath: "{.status.current}", Format: meta.FormatBool},
			{Name: "AGE", JSONPath: "{.metadata.createdAt}", Format: meta.FormatAge},
			{Name: "BYTES", JSONPath: "{.status.size}"},
			{Name: "APPLY", JSONPath: "{.status.apply}"},
			{Name: "RESTORED-FROM", JSONPath: "{.status.restoredFrom}"},
			{Name: "SERIAL", JSONPath: "{.status.serial}", Wide: true},
		},
		DefaultLimit: 50,
		Type:         reflect.TypeFor[meta.Resource[struct{}, stateVersionStatus]](),
		Open: func(c *client.Client, tenant string) resource.Collection {
			return stateVersions{client: c, tenant: tenant}
		},
	}
}

type stateVersions struct {
	resource.ReadOnly
	client *client.Client
	tenant string
}

func (s stateVersions) List(ctx context.Context, _ resource.Query) ([]meta.Object, error) {
	versions, err := s.client.StateVersions(ctx, s.tenant)
	if err != nil {
		return nil, err
	}
	return resource.Convert(versions, func(v *cloudv1.StateVersion) *meta.Object {
		m := meta.Metadata{
			Name: strconv.FormatInt(v.Version, 10), Generation: 1, CreatedAt: v.StoredAt,
			Labels: map[string]string{cloudv1.LabelTenant: s.tenant},
		}
		const ready = true
		status := resource.NewStatus(m.Generation, ready, "Stored", "", v.StoredAt)
		return resource.NewObject(m, struct{}{}, stateVersionStatus{*v, status})
	}), nil
}

func (s stateVersions) Get(ctx context.Context, name string) (*meta.Object, error) {
	versions, err := s.List(ctx, resource.Query{})
	if err != nil {
		return nil, err
	}
	if i := slices.IndexFunc(versions, func(o meta.Object) bool { return o.Metadata.Name == name }); i >= 0 {
		return &versions[i], nil
	}
	return nil, resource.NotFound("state-version", name)
}

func (a *app) exportStateCommand() *cobra.Command {
	return a.Action(&cobra.Command{
		Use:     "state-version NAME -t TENANT",
		Short:   "Print a version of a tenant's encrypted OpenTofu state",
		Example: "  freehold export state-version 7 -t prod > prod-7.tfstate",
	}, "Tenant", func(ctx context.Context, c *client.Client, t resource.Target) error {
		version, err := strconv.ParseInt(t.Name, 10, 64)
		if err != nil {
			return cmdutil.Usagef("a state version must be a number, not %q", t.Name)
		}
		data, err := c.StateVersion(ctx, t.Parent, version)
		if err != nil {
			return err
		}
		_, err = a.Out.Write(data)
		return err
	})
}

func (a *app) rollbackCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "tenant NAME --to-state-version N",
		Aliases: tenantAliases(),
		Short:   "Restore an earlier version of a tenant's OpenTofu state",
		Long: `Restore an earlier version of a tenant's OpenTofu state. The spec does not change, and the next apply
starts from that state. The server rejects the version if that apply would destroy resources.`,
		Example: "  freehold get state-versions -t prod\n  freehold rollback tenant prod --to-state-version 7",
	}
	version := cmd.Flags().Int64("to-state-version", 0, "state version to restore")
	_ = cmd.MarkFlagRequired("to-state-version")
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		stop := ui.NewScreen(a.Err, a.Getenv).Spin(fmt.Sprintf("planning with version %d", *version))
		restored, err := c.RestoreState(ctx, t.Name, *version)
		stop()
		if err != nil {
			return err
		}
		a.Printf("state of %s restored from version %d, as version %d\n", t.Name, *version, restored.Version)
		return nil
	})
}
