package api

import (
	"context"
	"fmt"
	"net/http"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type bootMediaInput struct {
	TenantPath
	NodeGroup    string `query:"nodeGroup" doc:"The node group that the machines will join. The default is the control plane."`
	Architecture string `query:"architecture" enum:"amd64,arm64" default:"amd64" doc:"The CPU architecture of the machines."`
	SecureBoot   bool   `query:"secureBoot" doc:"Return the media for Secure Boot."`
}

type bootMediaOutput struct{ Body cloudv1.BootMedia }

func (s *service) registerBootMedia(a *rest.API) {
	rest.Register(a, rest.Operation{
		Method: http.MethodGet, Path: tenantPath + "/boot-media", ID: "get-boot-media", Access: rest.View,
		Summary: "Locate the boot media of a tenant", Tags: []string{"Tenants"},
		Description: "Returns URLs at the Image Factory, or at the server's mirror, for the tenant's Talos version, extensions and kernel arguments.",
	}, s.bootMedia)
}

func (s *service) bootMedia(ctx context.Context, in *bootMediaInput) (*bootMediaOutput, error) {
	var t tenantSnapshot
	err := s.Store.View(ctx, func(r store.Reader) (err error) {
		t, err = loadTenant(r, in.Name)
		return err
	})
	if err != nil {
		return nil, err
	}
	g := cluster.Find(t.groups, func(g *cloud.NodeGroup) bool {
		return cluster.GroupName(g) == in.NodeGroup || (in.NodeGroup == "" && cloud.GroupRole(g) == cloudv1.RoleControlPlane)
	})
	if g == nil && in.NodeGroup != "" {
		return nil, rest.NotFound("tenant %q has no node group %q", in.Name, resource.Truncate(in.NodeGroup))
	}
	if g == nil {
		g = &cloud.NodeGroup{Labels: map[string]string{cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}}
	}
	policy, err := talos.InstallPolicyOf(t.tenant, t.patches, g)
	if err != nil {
		return nil, fmt.Errorf("find the installer of tenant %q: %w", in.Name, err)
	}
	build := policy.Media(membersOf(g, t.machines))
	name := "metal-" + in.Architecture
	if in.SecureBoot {
		name += "-secureboot"
	}
	return &bootMediaOutput{cloudv1.BootMedia{
		TalosVersion: build.Version, Schematic: build.Schematic,
		ISO: s.Mirror.Talos(build) + name + ".iso", PXE: s.Mirror.TalosPXE(build) + name, Disk: s.Mirror.Talos(build) + name + ".raw.xz",
	}}, nil
}
