package talos_test

import (
	"strings"
	"testing"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
	"k8s.io/apimachinery/pkg/util/version"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

// configWith returns the configuration of an encrypted control-plane machine.
func configWith(t *testing.T, p cloudv1.Plugins) config.Provider {
	t.Helper()
	in := input(cloudv1.RoleControlPlane)
	in.Patches = talos.BasePatches(cloudv1.TenantSpec{Plugins: p}, in.Role)
	policy, err := talos.PatchedInstall(in)
	if err != nil {
		t.Fatal(err)
	}
	in.Patches = append(in.Patches, policy.Patches(&cloud.Machine{Status: cloudv1.MachineStatus{Install: &cloudv1.Install{Encrypted: true}}})...)
	text, err := talos.Generate(in, newSecrets(t))
	if err != nil {
		t.Fatal(err)
	}
	cfg, err := configloader.NewFromBytes(text)
	if err != nil {
		t.Fatal(err)
	}
	return cfg
}

func TestCiliumValues(t *testing.T) {
	cni := cloudv1.CNI{Type: "cilium", Values: "hubble: {enabled: true}\ncgroup: {hostRoot: /elsewhere}\n"}
	values := talos.PluginAddons(cloudv1.TenantSpec{Plugins: cloudv1.Plugins{CNI: cni}}, 1)[0].Values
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
		v, err := version.ParseSemantic(talos.PluginAddons(spec, 3)[0].Chart.Version)
		if err != nil || (previous != 0 && v.Minor()-previous > 1) {
			t.Fatalf("Kubernetes %s gets Cilium %s after 1.%d: %v", kubernetes, v, previous, err)
		}
		previous = v.Minor()
	}
}

func TestKubeProxyReplacement(t *testing.T) {
	for values, proxy := range map[string]bool{"": true, "kubeProxyReplacement: false": true, "kubeProxyReplacement: true": false, "kubeProxyReplacement: \"true\"": false} {
		if got := configWith(t, cloudv1.Plugins{CNI: cloudv1.CNI{Type: "cilium", Values: values}}).Cluster().Proxy().Enabled(); got != proxy {
			t.Errorf("%q: kube-proxy %t", values, got)
		}
	}
}

func TestLocalVolume(t *testing.T) {
	for selector, want := range map[string]string{"": "system_disk", "!system_disk": "!system_disk"} {
		cfg := configWith(t, cloudv1.Plugins{CSI: cloudv1.CSI{Type: "local-path", DiskSelector: selector}})
		volume := cfg.UserVolumeConfigs()[0]
		provisioning := volume.Provisioning()
		if provisioning.DiskSelector().ValueOrZero().String() != want || provisioning.MinSize().ValueOrZero() != 1<<30 || volume.Encryption() == nil {
			t.Errorf("selector %q: the user volume is %+v", selector, volume)
		}
		ephemeral, _ := cfg.Volumes().ByName("EPHEMERAL")
		if limited := ephemeral.Provisioning().MaxSize().IsPresent(); limited != (selector == "") {
			t.Errorf("selector %q: EPHEMERAL is limited: %t", selector, limited)
		}
	}
}
