// Package plugin defines the add-ons that implement a tenant's spec.plugins.
package plugin

import (
	"cmp"
	_ "embed" // the manifest
	"fmt"

	"k8s.io/apimachinery/pkg/util/version"
	"sigs.k8s.io/yaml"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
)

const ciliumRepository = "https://helm.cilium.io"

//go:embed local-path.yaml
var localPathManifest string

// Addons returns the add-ons that implement the plugins of a tenant with the given number of machines.
func Addons(spec cloudv1.TenantSpec, machines int) (addons []cloudv1.Addon) {
	if cni := spec.Plugins.CNI; cni.Type == cloud.CNICilium {
		values, _ := yaml.Marshal(ciliumValues(cni.Values, machines)) // They were decoded from YAML.
		addons = append(addons, cloudv1.Addon{
			Name: cloud.CNICilium, Namespace: "kube-system", Values: string(values),
			Chart: cloudv1.AddonChart{
				Repository: cmp.Or(cni.Repository, ciliumRepository),
				Name:       "cilium",
				Version:    cmp.Or(cni.Version, defaultCiliumVersion(spec.KubernetesVersion)),
			},
		})
	}
	if spec.Plugins.CSI.Type == cloud.CSILocalPath {
		addons = append(addons, cloudv1.Addon{Name: cloud.CSILocalPath, Namespace: "local-path-storage", Privileged: true, Manifest: localPathManifest})
	}
	return addons
}

// ciliumReleases lists the minor versions of Kubernetes that each release of Cilium is tested with.
var ciliumReleases = []struct {
	version        string
	oldest, newest uint
}{
	{"1.20.6", 33, 36},
	{"1.19.12", 31, 34},
	{"1.18.17", 30, 33},
	{"1.17.18", 29, 32},
	{"1.16.6", 27, 30},
	{"1.15.19", 26, 29},
	{"1.14.19", 19, 27},
}

// defaultCiliumVersion returns the newest release that also supports the previous minor version of
// Kubernetes, because an upgrade of the tenant changes Cilium first.
func defaultCiliumVersion(kubernetes string) string {
	v, err := version.ParseSemantic(kubernetes)
	for _, release := range ciliumReleases {
		if err == nil && release.oldest < v.Minor() && v.Minor() <= release.newest {
			return release.version
		}
	}
	return ""
}

// ciliumValues merges the user's Helm values over those that Talos requires: its existing cgroup
// mount, Kubernetes IPAM and no SYS_MODULE capability.
func ciliumValues(overrides string, machines int) map[string]any {
	values := map[string]any{
		"ipam":   map[string]any{"mode": "kubernetes"},
		"cgroup": map[string]any{"autoMount": map[string]any{"enabled": false}, "hostRoot": "/sys/fs/cgroup"},
		"securityContext": map[string]any{"capabilities": map[string]any{
			"ciliumAgent": []any{
				"CHOWN", "KILL", "NET_ADMIN", "NET_RAW", "IPC_LOCK", "SYS_ADMIN", "SYS_RESOURCE", "DAC_OVERRIDE", "FOWNER", "SETGID", "SETUID",
			},
			"cleanCiliumState": []any{"NET_ADMIN", "SYS_ADMIN", "SYS_RESOURCE"},
		}},
	}
	if machines < 2 {
		values["operator"] = map[string]any{"replicas": 1} // Its pods cannot share a Node.
	}
	if ReplacesKubeProxy(overrides) {
		// Without kube-proxy, Cilium reaches the API server through KubePrism, Talos's local proxy.
		values["k8sServiceHost"] = "localhost"
		values["k8sServicePort"] = 7445
	}
	overlay(values, parseValues(overrides))
	return values
}

func parseValues(text string) map[string]any {
	var values map[string]any
	// Validation has already limited the expanded size, and rejected anything but a mapping.
	_ = yaml.Unmarshal([]byte(cloud.TrimHelmValues(text)), &values)
	return values
}

// ReplacesKubeProxy reports whether kubeProxyReplacement is enabled. Older charts use "strict".
func ReplacesKubeProxy(values string) bool {
	switch fmt.Sprint(parseValues(values)["kubeProxyReplacement"]) {
	case "true", "strict":
		return true
	}
	return false
}

// overlay merges the second mapping into the first.
func overlay(into, from map[string]any) {
	for k, v := range from {
		below, isMap := v.(map[string]any)
		if have, ok := into[k].(map[string]any); ok && isMap {
			overlay(have, below)
			continue
		}
		into[k] = v
	}
}
