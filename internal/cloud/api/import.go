package api

import (
	"context"
	"net/http"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/importer"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type importInput struct {
	TenantPath
	DryRun bool `query:"dryRun" doc:"Report what the import would create, but store nothing."`
	Body   cloudv1.ImportRequest
}

type importOutput struct{ Body cloudv1.Import }

// RegisterImport adds the route that imports a running cluster.
func RegisterImport(a *rest.API, im *importer.Importer) {
	rest.Register(a, rest.Operation{
		Method: http.MethodPost, Path: tenantPath + "/import", ID: "import-tenant", Access: rest.Admin, Status: http.StatusOK,
		Summary: "Import a running Talos cluster as a new tenant", Tags: []string{"Tenants"}, MaxDuration: cloudv1.ImportTimeout,
		Description: "Reads every machine, and creates the tenant with its node groups, machines, config patches and secrets in one transaction. " +
			"If Freehold would reboot or upgrade a machine, the tenant is paused. The talosconfig is not stored.",
	}, func(ctx context.Context, in *importInput) (*importOutput, error) {
		if err := resource.Invalid(TenantInfo.CheckName(in.Name)...); err != nil {
			return nil, err
		}
		p, err := im.Import(ctx, in.Name, in.Body, in.DryRun)
		if err != nil {
			return nil, ConflictIfRefused(err)
		}
		if in.DryRun {
			rest.MarkAudited(ctx) // nothing changed, so there is nothing to record
		}
		out := cloudv1.Import{PauseReasons: p.PauseReasons, Warnings: p.Warnings}
		out.Tenant = render(Tenants(cloud.Rules{}, nil), p.Tenant, in.DryRun)
		for _, g := range p.Groups {
			out.NodeGroups = append(out.NodeGroups, render(NodeGroups(cloud.Rules{}, nil), g, in.DryRun))
		}
		for _, patch := range p.Patches {
			out.ConfigPatches = append(out.ConfigPatches, render(ConfigPatches(cloud.Rules{}, nil), patch, in.DryRun))
		}
		for _, m := range p.Machines {
			out.Machines = append(out.Machines, cloudv1.ImportedMachine{Machine: render(Machines(cloud.Rules{}, nil), m.Machine, in.DryRun), Diff: m.Diff})
		}
		return &importOutput{out}, nil
	})
}

// render returns an object without its secrets. After a dry run, it also clears the UID and resource
// version, because the transaction that assigned them was rolled back.
func render[S, T any](kind resource.Kind, stored *store.Resource[S, T], dryRun bool) meta.Resource[S, T] {
	out := kind.(*resource.Definition[S, T]).Render(stored)
	if dryRun {
		out.Metadata.UID = ""
		out.Metadata.ResourceVersion = 0
	}
	return out
}
