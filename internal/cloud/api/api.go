// Package api defines the resource kinds of the Cloud plane and serves their subresources, such as
// kubeconfigs and machine logs. The validation rules are in package cloud.
package api

import (
	"context"
	"errors"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/discovery"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/publishers"
	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Secrets provides the secrets of tenants.
type Secrets interface {
	// TenantSecrets returns [store.ErrNotFound] if the tenant has no secrets yet.
	TenantSecrets(ctx context.Context, tenantName string) (*talos.Secrets, error)
}

// Config holds the dependencies of the subresources. Only MaxCredentialTTL is optional.
type Config struct {
	Store    store.Store
	Secrets  Secrets
	Machines MachineDialer
	// Caller returns the name of the authenticated user.
	Caller func(context.Context) string
	// MaxCredentialTTL limits the lifetime of kubeconfigs and talosconfigs. It defaults to MaxTTL.
	MaxCredentialTTL time.Duration
	// Mirror locates the boot media.
	Mirror publishers.Mirror
}

type service struct {
	Config
	// machines is used only for reading and rendering, which need no validation rules.
	machines  *resource.Definition[cloudv1.MachineSpec, cloudv1.MachineStatus]
	scanner   *discovery.Scanner
	rendering *ratelimit.Queue
}

const (
	tenantPath        = "/api/v1/tenants/{name}"
	tenantMachinePath = tenantPath + "/machines/{id}"
)

// TenantPath holds the path parameter of a tenant's subresources.
type TenantPath struct {
	Name string `path:"name" doc:"The tenant's name."`
}

// MachinePath holds the path parameter of a machine's subresources.
type MachinePath struct {
	ID string `path:"id" doc:"The machine's name."`
}

// TenantMachinePath identifies a machine within a tenant.
type TenantMachinePath struct {
	TenantPath
	MachinePath
}

func (p *TenantMachinePath) ref() resource.Ref { return resource.Ref{Parent: p.Name, Name: p.ID} }

// Register adds the subresource routes to the API that owns /api/v1.
func Register(a *rest.API, config Config) {
	s := &service{
		Config: config, machines: Machines(cloud.Rules{}, nil), scanner: discovery.NewScanner(),
		rendering: ratelimit.NewQueue(1, 20*time.Second),
	}
	s.registerCredentials(a)
	s.registerMachineActions(a)
	s.registerMachineConfig(a)
	s.registerDiscover(a)
	s.registerBootMedia(a)
	s.registerVersions(a)
}

// ConflictIfRefused converts [cloud.ErrRefused] to a 409 response and returns other errors as is.
func ConflictIfRefused(err error) error {
	if errors.Is(err, cloud.ErrRefused) {
		return rest.Conflict("%s", err)
	}
	return err
}

func invalidField(name, message string) error {
	return resource.Invalid(field.Invalid(field.NewPath(name), field.OmitValueType{}, message))
}
