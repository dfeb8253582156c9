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

// IssuerOf returns the issuer of the tenant's service account tokens: its first endpoint. The status
// still has that endpoint between a change of the spec and the controller's reaction to it.
func IssuerOf(t *Tenant) string {
	return cmp.Or(t.Status.ServiceAccountIssuer, t.Status.ControlPlaneEndpoint, EndpointOf(t))
}

// EndpointWarning returns a warning if t has several control-plane machines but depends on one of
// them for its endpoint, or "".
func EndpointWarning(t *Tenant, controlPlanes int) string {
	if controlPlanes < 2 || t.Spec.ControlPlaneEndpoint != "" {
		return ""
	}
	return "the endpoint is the address of one control-plane machine, and fails with it: set the tenant's spec.controlPlaneVIP or spec.controlPlaneEndpoint"
}
