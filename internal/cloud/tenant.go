package cloud

import (
	"cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/store"
)

// Tenant is a stored tenant.
type Tenant = store.Resource[cloudv1.TenantSpec, cloudv1.TenantStatus]

// Tenants accesses stored tenants.
var Tenants = store.Type[cloudv1.TenantSpec, cloudv1.TenantStatus]{Kind: store.Kind{Name: "tenant", Version: 1}}

// EndpointOf returns the control-plane endpoint in the spec, or else the derived one, or "".
func EndpointOf(t *Tenant) string {
	return cmp.Or(t.Spec.ControlPlaneEndpoint, t.Status.ControlPlaneEndpoint)
}
