package api

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

func (s *service) registerMachineConfig(a *rest.API) {
	op := rest.Operation{
		Method: http.MethodGet, Path: "/api/v1/machines/{id}/config", ID: "get-machine-config", Access: rest.Edit,
		Summary: "Get a machine's configuration", Tags: []string{"Machines"}, Produces: yamlType,
		Description: "Returns the generated Talos configuration with secrets redacted. The machine's status.configUpToDate reports whether it is in effect.",
	}
	rest.Register(a, op, func(ctx context.Context, in *MachinePath) (*fileOutput, error) {
		return s.machineConfig(ctx, resource.Ref{Name: in.ID})
	})
	op.Path = tenantMachinePath + "/config"
	op.ID = "get-tenant-machine-config"
	op.Summary = "Get the configuration of a tenant's machine"
	rest.Register(a, op, func(ctx context.Context, in *TenantMachinePath) (*fileOutput, error) {
		return s.machineConfig(ctx, in.ref())
	})
}

func (s *service) machineConfig(ctx context.Context, ref resource.Ref) (*fileOutput, error) {
	release, err := s.rendering.Acquire(ctx, s.Caller(ctx))
	if err != nil {
		return nil, err
	}
	defer release()
	var input talos.ConfigInput
	var machine *cloud.Machine
	var patches []*cloud.ConfigPatch
	err = s.Store.View(ctx, func(r store.Reader) error {
		m, err := s.machines.Get(r, ref)
		if err != nil {
			return err
		}
		if !cloud.Assigned(m) {
			return rest.Conflict("machine %s has no configuration because it is not assigned to a tenant", cloud.DisplayName(m))
		}
		t, err := loadTenant(r, m.Labels[cloudv1.LabelTenant])
		if err != nil {
			return err
		}
		group := t.group(m.Labels[cloudv1.LabelNodeGroup])
		if group == nil {
			return rest.NotFound("node group %q not found", m.Labels[cloudv1.LabelNodeGroup])
		}
		input = talos.InputOf(t.tenant, t.patches, group)
		machine = m
		patches = t.patches
		return nil
	})
	if err != nil {
		return nil, err
	}
	if input.Endpoint == "" {
		return nil, errNoEndpoint(input.Cluster)
	}
	secrets, err := s.Secrets.TenantSecrets(ctx, input.Cluster)
	if err != nil {
		return nil, secretsError(input.Cluster, err)
	}
	input = input.For(machine)
	input.Patches = append(input.Patches, input.MachinePatches(patches, machine)...)
	config, err := talos.Redacted(input, secrets)
	if _, ok := errors.AsType[*talos.PatchError](err); ok {
		return nil, rest.Conflict("cannot show the configuration of machine %s: %s; change or delete that patch", cloud.DisplayName(machine), err)
	}
	if err != nil {
		return nil, fmt.Errorf("generate configuration for machine %s: %w", cloud.DisplayName(machine), err)
	}
	return yamlAttachment(ref.Name, config), nil
}
