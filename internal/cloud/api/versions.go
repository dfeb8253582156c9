package api

import (
	"context"
	"net/http"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type versionsInput struct {
	Tenant string `query:"tenant" doc:"The tenant to upgrade. By default, the versions are those for a new tenant."`
}

type versionsOutput struct{ Body cloudv1.TenantVersions }

func (s *service) registerVersions(a *rest.API) {
	rest.Register(a, rest.Operation{
		Method: http.MethodGet, Path: "/api/v1/tenant-versions", ID: "get-tenant-versions", Access: rest.View,
		Summary: "List Talos and Kubernetes versions", Tags: []string{"Tenants"},
		Description: "Lists the compatible versions, with a release of each minor version. Other patch releases are valid too.",
	}, s.versions)
}

func (s *service) versions(ctx context.Context, in *versionsInput) (*versionsOutput, error) {
	var t tenantSnapshot
	if in.Tenant != "" {
		err := s.Store.View(ctx, func(r store.Reader) (err error) {
			t, err = loadTenant(r, in.Tenant)
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	change := cloud.TenantChange{Old: t.tenant, Groups: t.groups, Machines: t.machines}
	choices := change.VersionChoices(cloud.Rules{Talos: TalosRules{}}, talos.Releases(), talos.KubernetesReleases())
	return &versionsOutput{Body: choices}, nil
}
