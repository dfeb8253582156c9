package talos

import (
	"cmp"
	"crypto/sha256"
	_ "embed" // the manifests
	"encoding/hex"
	"encoding/json"
	"fmt"
	"strings"

	"sigs.k8s.io/yaml"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
)

// DefaultCiliumVersion is used when the spec has no version.
const DefaultCiliumVersion = "1.17.0"

var (
	//go:embed plugins/cilium.yaml
	ciliumManifest string
	//go:embed plugins/local-path.yaml
	localPathManifest string
)

// manifest is a Talos inline manifest.
type manifest struct {
	Name     string `json:"name"`
	Contents string `json:"contents"`
}

// pluginManifests returns the manifests that install a tenant's plugins.
func pluginManifests(p cloudv1.Plugins, cniRevision int) []manifest {
	var out []manifest
	if p.CNI.Type == cloud.CNICilium {
		out = append(out, manifest{"cilium", cilium(p.CNI, cniRevision)})
	}
	if p.CSI.Type == cloud.CSILocalPath {
		out = append(out, manifest{"local-path", localPathManifest})
	}
	return out
}

// cilium returns the manifest of the installer Job. Talos never updates existing objects, so the
// Job's name includes a hash of the version and values. It also includes the revision, so that the Job
// runs again when the spec returns to earlier values.
func cilium(cni cloudv1.CNI, revision int) string {
	version := cmp.Or(cni.Version, DefaultCiliumVersion)
	values, err := yaml.Marshal(ciliumValues(cni.Values))
	if err != nil {
		return "" // Unreachable: the values were decoded from YAML.
	}
	quoted, _ := json.Marshal(string(values)) // a string always marshals
	sum := sha256.Sum256([]byte(version + "\n" + string(values)))
	name := "cilium-install-" + hex.EncodeToString(sum[:5])
	if revision > 0 {
		name += fmt.Sprint("-", revision)
	}
	return strings.NewReplacer("INSTALL", name, "VALUES", string(quoted), "VERSION", version).Replace(ciliumManifest)
}

// ciliumValues merges the user's Helm values over those that Talos requires: its existing cgroup
// mount, Kubernetes IPAM and no SYS_MODULE capability.
func ciliumValues(overrides string) map[string]any {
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
	if replacesKubeProxy(overrides) {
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

// replacesKubeProxy reports whether kubeProxyReplacement is enabled. Older charts use "strict".
func replacesKubeProxy(values string) bool {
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
