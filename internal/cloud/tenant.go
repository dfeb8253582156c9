package cloud

import (
	"bytes"
	"cmp"
	"encoding/json"
	"net"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/store"
)

// Tenant is a stored tenant.
type Tenant = store.Resource[cloudv1.TenantSpec, cloudv1.TenantStatus]

// Tenants accesses stored tenants. The index "vip" holds the control-plane VIP, if there is one.
var Tenants = store.Type[cloudv1.TenantSpec, cloudv1.TenantStatus]{Kind: store.Kind{
	Name: "tenant", Version: 1,
	Indexes: map[string]func(*store.Object) []string{"vip": vipIndex},
}}

func vipIndex(o *store.Object) []string {
	var spec cloudv1.TenantSpec
	if !bytes.Contains(o.Spec, []byte(`"controlPlaneVIP"`)) || json.Unmarshal(o.Spec, &spec) != nil {
		return nil
	}
	return []string{spec.ControlPlaneVIP}
}

// VIPOwner returns the tenant whose control-plane VIP is the host of a machine address, or "".
func VIPOwner(r store.Reader, address string) (string, error) {
	// The error can be ignored, because an empty or invalid host matches no VIP in the index.
	a, _ := cloudv1.ParseMachineAddress(address)
	list, err := r.List(store.Query{Kind: Tenants.Kind.Name, Index: "vip", Value: a.Host, Limit: 1})
	if err != nil || len(list.Objects) == 0 {
		return "", err
	}
	return list.Objects[0].Name, nil
}

// SpecifiedEndpoint returns the endpoint in the spec, or else that of the VIP, or "".
func SpecifiedEndpoint(t *Tenant) string {
	if t.Spec.ControlPlaneEndpoint != "" || t.Spec.ControlPlaneVIP == "" {
		return t.Spec.ControlPlaneEndpoint
	}
	return EndpointAt(t.Spec.ControlPlaneVIP)
}

// EndpointAt returns the URL of the Kubernetes API on a host.
func EndpointAt(host string) string { return "https://" + net.JoinHostPort(host, "6443") }

// EndpointOf returns the control-plane endpoint in the spec, or else the derived one, or "".
func EndpointOf(t *Tenant) string {
	return cmp.Or(SpecifiedEndpoint(t), t.Status.ControlPlaneEndpoint)
}

// IssuerOf returns the issuer of the tenant's service account tokens: its first endpoint. Until the
// controller has recorded the issuer, the endpoint in the status is still that first one.
func IssuerOf(t *Tenant) string {
	return cmp.Or(t.Status.ServiceAccountIssuer, t.Status.ControlPlaneEndpoint, EndpointOf(t))
}

// EndpointWarning returns a warning if t has several control-plane machines but depends on one of
// them for its endpoint, or "".
func EndpointWarning(t *Tenant, controlPlanes int) string {
	if controlPlanes < 2 || SpecifiedEndpoint(t) != "" {
		return ""
	}
	return "the endpoint is the address of one control-plane machine, and fails with it: " +
		"set the tenant's spec.controlPlaneEndpoint to a load balancer or, if the machines share a link, set spec.controlPlaneVIP"
}
