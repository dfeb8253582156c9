package plugin_test

import (
	"strings"
	"testing"

	"k8s.io/apimachinery/pkg/util/version"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/addon/plugin"
	"freehold.dev/freehold/internal/cloud/talos"
)

func TestCiliumValues(t *testing.T) {
	cni := cloudv1.CNI{Type: "cilium", Values: "hubble: {enabled: true}\ncgroup: {hostRoot: /elsewhere}\n"}
	values := plugin.Addons(cloudv1.TenantSpec{Plugins: cloudv1.Plugins{CNI: cni}}, 1)[0].Values
	for _, want := range []string{"hubble:", "hostRoot: /elsewhere", "autoMount:", "SYS_RESOURCE", "replicas: 1"} {
		if !strings.Contains(values, want) {
			t.Errorf("%q is not in the values\n%s", want, values)
		}
	}
}

// Cilium must not skip a minor version when Kubernetes is upgraded.
func TestEveryKubernetesHasADefaultCilium(t *testing.T) {
	var previous uint
	for _, kubernetes := range talos.KubernetesReleases()[20:] {
		spec := cloudv1.TenantSpec{KubernetesVersion: kubernetes, Plugins: cloudv1.Plugins{CNI: cloudv1.CNI{Type: "cilium"}}}
		v, err := version.ParseSemantic(plugin.Addons(spec, 3)[0].Chart.Version)
		if err != nil || (previous != 0 && v.Minor()-previous > 1) {
			t.Fatalf("Kubernetes %s gets Cilium %s after 1.%d: %v", kubernetes, v, previous, err)
		}
		previous = v.Minor()
	}
}
