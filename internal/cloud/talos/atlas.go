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

// metadataService is where the host of a VM serves the image of the CSI node plugin.
const metadataService = "http://169.254.169.254"

// atlasPatch makes the cluster's components on a VM reach each other over the mesh. The API server
// needs no setting, because it advertises the kubelet's address.
func atlasPatch(role cloudv1.Role) string {
	patch := object{"machine": object{
		"install":    object{"disk": "/dev/vda"},
		"kubelet":    object{"nodeIP": object{"validSubnets": meshSubnets}},
		"registries": object{"mirrors": object{cloudv1.HostRegistry: object{"endpoints": []string{metadataService}}}},
	}}
	if role != cloudv1.RoleControlPlane {
		return patchOf(patch)
	}
	patch["cluster"] = object{
		"etcd": object{"advertisedSubnets": meshSubnets},
		// Traffic to the public address arrives at the shared one, which kube-proxy ignores by default.
		"proxy": object{"extraArgs": object{"nodeport-addresses": "0.0.0.0/0"}},
	}
	return patchOf(patch)
}

// flannelPatches makes flannel use the mesh address instead of the interface's first address, which all
// guests share. The result must be applied after the patches of in, which include layers, the user's
// patches. It is empty if they select an interface, or another CNI, for which Talos rejects the setting.
func flannelPatches(spec cloudv1.TenantSpec, in ConfigInput, layers []string) []string {
	needed := spec.Plugins.CNI.Type == "" || spec.Plugins.CNI.Type == cloud.CNIFlannel
	mayDeselect := needed && mentions(layers, "cni")
	if mayDeselect || mentions(layers, cloud.CNIFlannel) {
		cluster := patchedCluster(in)
		if cluster == nil {
			return nil
		}
		cni := cluster.Network().CNI()
		needed = cni.Name() == cloud.CNIFlannel && !slices.ContainsFunc(cni.Flannel().ExtraArgs(), selectsInterface)
	}
	if !needed {
		return nil
	}
	cni := object{"name": cloud.CNIFlannel, "flannel": object{"extraArgs": []string{"--iface-regex=^(10|100|172|192)[.]"}}}
	return []string{patchOf(object{"cluster": object{"network": object{"cni": cni}}})}
}

// selectsInterface reports whether arg is flannel's --iface, --iface-regex or --iface-can-reach.
func selectsInterface(arg string) bool {
	return strings.HasPrefix(strings.TrimLeft(arg, "-"), "iface")
}
