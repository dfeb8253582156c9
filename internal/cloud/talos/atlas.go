package talos

import (
	"slices"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
)

// meshSubnets selects the mesh address of a VM by excluding its only other IPv4 address, the one that
// all guests share. Naming the mesh prefix instead would depend on the server's settings.
var meshSubnets = []string{"0.0.0.0/0", "!198.18.0.0/30"}

// atlasPatch makes the cluster's components on a VM reach each other over the mesh. The API server
// needs no setting, because it advertises the kubelet's address. layers are the user's patches.
func atlasPatch(spec cloudv1.TenantSpec, role cloudv1.Role, layers []string) string {
	patch := object{"machine": object{
		"install": object{"disk": "/dev/vda"},
		"kubelet": object{"nodeIP": object{"validSubnets": meshSubnets}},
	}}
	if role != cloudv1.RoleControlPlane {
		return patchOf(patch)
	}
	cluster := object{
		"etcd": object{"advertisedSubnets": meshSubnets},
		// Traffic to the public address arrives at the shared one, which kube-proxy ignores by default.
		"proxy": object{"extraArgs": object{"nodeport-addresses": "0.0.0.0/0"}},
	}
	// Talos rejects flannel's settings if a patch selects another CNI.
	patched := slices.ContainsFunc(layers, func(patch string) bool { return strings.Contains(patch, "cni") })
	if cni := spec.Plugins.CNI.Type; !patched && (cni == "" || cni == cloud.CNIFlannel) {
		// By default, flannel uses the first address of the interface, which all guests share.
		flannel := object{"extraArgs": []string{"--iface-regex=^(10|100|172|192)[.]"}}
		cluster["network"] = object{"cni": object{"name": cloud.CNIFlannel, "flannel": flannel}}
	}
	patch["cluster"] = cluster
	return patchOf(patch)
}
