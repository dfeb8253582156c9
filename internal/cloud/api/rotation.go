package api

import (
	"context"
	"net/http"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/importer"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Adopter takes over the secrets that a tenant's cluster runs with. creds may be nil.
type Adopter interface {
	AdoptSecrets(ctx context.Context, tenant string, creds *machineapi.Credentials, user string) (*cloudv1.Rotation, error)
}

type rotateInput struct {
	TenantPath
	Body cloudv1.RotationRequest
}

type adoptInput struct {
	TenantPath
	Body cloudv1.AdoptRequest
}

type rotationOutput struct{ Body *cloudv1.Rotation }

// RegisterRotation adds the routes that replace a tenant's credentials. caller returns the name of the user.
func RegisterRotation(a *rest.API, db store.Store, adopter Adopter, caller func(context.Context) string) {
	tags := []string{"Tenants"}
	rest.Register(a, rest.Operation{
		Method: http.MethodPost, Path: tenantPath + "/rotate", ID: "rotate-tenant", Access: rest.Edit, Status: http.StatusAccepted,
		Summary: "Replace a tenant's CAs, keys and tokens", Tags: tags,
		Description: "status.rotation and the Rotating condition report the progress. Afterward, earlier kubeconfigs and talosconfigs are refused. " +
			"Returns 409 if the tenant is paused, has no cluster yet, or is already being rotated.",
	}, func(ctx context.Context, in *rotateInput) (*rotationOutput, error) {
		return updateRotation(ctx, db, in.Name, func(s *cluster.Snapshot) error {
			if !s.Bootstrap.Done {
				return cloud.Refusedf("tenant %q has no running cluster yet", in.Name)
			}
			return cloud.StartRotation(s.Tenant, in.Body, caller(ctx), time.Now())
		})
	})
	rest.Register(a, rest.Operation{
		Method: http.MethodPost, Path: tenantPath + "/cancel-rotation", ID: "cancel-tenant-rotation", Access: rest.Edit, Status: http.StatusOK,
		Summary: "Cancel the rotation of a tenant's credentials", Tags: tags,
		Description: "The current credentials stay valid. Returns 409 if there is no rotation, or machines already use the new credentials.",
	}, func(ctx context.Context, in *TenantPath) (*rotationOutput, error) {
		return updateRotation(ctx, db, in.Name, func(s *cluster.Snapshot) error { return cloud.CancelRotation(s.Tenant, time.Now()) })
	})
	rest.Register(a, rest.Operation{
		Method: http.MethodPost, Path: tenantPath + "/adopt-credentials", ID: "adopt-tenant-credentials", Access: rest.Admin, Status: http.StatusOK,
		Summary: "Take over the credentials that a tenant's cluster runs with", Tags: tags, MaxDuration: cloudv1.AdoptTimeout,
		Description: "For a cluster whose credentials were rotated with talosctl, or after the server's database was backed up. " +
			"Returns 409 if the control plane cannot be read, or has no credentials that the server lacks.",
	}, func(ctx context.Context, in *adoptInput) (*rotationOutput, error) {
		var creds *machineapi.Credentials
		if in.Body.Talosconfig != "" {
			parsed, _, err := importer.ReadTalosconfig(in.Body.Talosconfig, "", time.Now())
			if err != nil {
				return nil, invalidField("talosconfig", err.Error())
			}
			creds = &parsed
		}
		rotation, err := adopter.AdoptSecrets(ctx, in.Name, creds, caller(ctx))
		if err != nil {
			return nil, ConflictIfRefused(err)
		}
		return &rotationOutput{rotation}, nil
	})
}

// updateRotation stores the tenant after change has modified its rotation.
func updateRotation(ctx context.Context, db store.Store, tenant string, change func(*cluster.Snapshot) error) (*rotationOutput, error) {
	var out rotationOutput
	err := db.Update(ctx, func(tx store.Tx) error {
		s, err := cluster.Read(tx, tenant)
		if err != nil {
			return err
		}
		if err := change(s); err != nil {
			return ConflictIfRefused(err)
		}
		out.Body = s.Tenant.Status.Rotation
		if err := cloud.Tenants.Update(tx, s.Tenant); err != nil {
			return err
		}
		return cloud.InvalidateReady(audit.Unrecorded(tx), tenant)
	})
	if err != nil {
		return nil, err
	}
	return &out, nil
}
