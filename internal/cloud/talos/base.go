package talos

import (
	"encoding/json"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/addon/plugin"
)

// BasePatches returns the patches derived from a tenant's spec, which are applied before all
// others. The result is deterministic, and empty if the spec matches the Talos defaults.
func BasePatches(spec cloudv1.TenantSpec, role cloudv1.Role) []string {
	return append(clusterPatches(spec, role), localVolumePatches(spec.Plugins.CSI)...)
}

func clusterPatches(spec cloudv1.TenantSpec, role cloudv1.Role) []string {
	type name struct {
		Name string `json:"name"`
	}
	type disabled struct {
		Disabled bool `json:"disabled"`
	}
	type network struct {
		CNI            *name    `json:"cni,omitempty"`
		PodSubnets     []string `json:"podSubnets,omitempty"`
		ServiceSubnets []string `json:"serviceSubnets,omitempty"`
	}
	var cluster struct {
		Network   *network       `json:"network,omitempty"`
		Proxy     *disabled      `json:"proxy,omitempty"`
		Discovery map[string]any `json:"discovery,omitempty"`
	}
	if d := spec.ClusterDiscovery; d.Disabled {
		cluster.Discovery = map[string]any{"enabled": false}
	} else if d.Endpoint != "" {
		cluster.Discovery = map[string]any{"registries": map[string]any{"service": map[string]any{"endpoint": d.Endpoint}}}
	}
	cni := spec.Plugins.CNI
	n := network{PodSubnets: spec.PodNetwork, ServiceSubnets: spec.ServiceNetwork}
	if cni.Type == cloud.CNINone || cni.Type == cloud.CNICilium {
		n.CNI = &name{Name: cloud.CNINone}
	}
	if n.CNI != nil || len(n.PodSubnets) > 0 || len(n.ServiceSubnets) > 0 {
		cluster.Network = &n
	}
	if role == cloudv1.RoleControlPlane && cni.Type == cloud.CNICilium && plugin.ReplacesKubeProxy(cni.Values) {
		cluster.Proxy = &disabled{true}
	}
	if cluster.Network == nil && cluster.Proxy == nil && cluster.Discovery == nil {
		return nil
	}
	text, err := json.Marshal(map[string]any{"cluster": cluster})
	if err != nil {
		return nil // Unreachable: strings always marshal.
	}
	return []string{string(text)}
}
