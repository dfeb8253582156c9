package talos_test

import (
	"strings"
	"testing"

	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
	"go.yaml.in/yaml/v4"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

// installs returns a machine's inline manifests and whether kube-proxy is enabled.
func installs(t *testing.T, p cloudv1.Plugins, role cloudv1.Role) (manifests map[string]string, proxy bool) {
	t.Helper()
	in := input(role)
	in.Patches = talos.BasePatches(cloudv1.TenantSpec{Plugins: p}, role)
	text, err := talos.Generate(in, newSecrets(t))
	if err != nil {
		t.Fatal(err)
	}
	cfg, err := configloader.NewFromBytes(text)
	if err != nil {
		t.Fatal(err)
	}
	manifests = map[string]string{}
	for _, m := range cfg.Cluster().InlineManifests() {
		manifests[m.Name()] = m.Contents()
	}
	return manifests, cfg.Cluster().Proxy().Enabled()
}

// objectsOf returns a manifest's objects by kind.
func objectsOf(t *testing.T, text string) map[string]map[string]any {
	t.Helper()
	out := map[string]map[string]any{}
	d := yaml.NewDecoder(strings.NewReader(text))
	for {
		var o map[string]any
		if err := d.Decode(&o); err != nil {
			if len(out) == 0 {
				t.Fatalf("%v in\n%s", err, text)
			}
			return out
		}
		out[o["kind"].(string)] = o
	}
}

func TestCiliumInstallJob(t *testing.T) {
	cni := cloudv1.CNI{Type: "cilium", Version: "1.18.1", Values: "hubble: {enabled: true}\ncgroup: {hostRoot: /elsewhere}\n"}
	name := func(cni cloudv1.CNI) string {
		manifests, _ := installs(t, cloudv1.Plugins{CNI: cni}, cloudv1.RoleControlPlane)
		objects := objectsOf(t, manifests["cilium"])
		values := objects["ConfigMap"]["data"].(map[string]any)["values.yaml"].(string)
		for _, want := range []string{"hubble:", "hostRoot: /elsewhere", "autoMount:", "SYS_RESOURCE"} {
			if !strings.Contains(values, want) {
				t.Errorf("%q is not in the values\n%s", want, values)
			}
		}
		if !strings.Contains(manifests["cilium"], "--version="+cni.Version) {
			t.Errorf("the wrong version is installed")
		}
		return objects["Job"]["metadata"].(map[string]any)["name"].(string)
	}
	first := name(cni)
	if name(cni) != first {
		t.Error("the job name is not deterministic")
	}
	cni.Values += "debug: {enabled: true}\n"
	second := name(cni)
	cni.Version = "1.18.2"
	if third := name(cni); first == second || second == third {
		t.Errorf("jobs %s, %s, %s", first, second, third)
	}
	if manifests, _ := installs(t, cloudv1.Plugins{CNI: cni}, cloudv1.RoleWorker); len(manifests) > 0 {
		t.Error("a worker has inline manifests")
	}
}

func TestKubeProxyReplacement(t *testing.T) {
	for values, proxy := range map[string]bool{"": true, "kubeProxyReplacement: false": true, "kubeProxyReplacement: true": false, "kubeProxyReplacement: \"true\"": false} {
		if _, got := installs(t, cloudv1.Plugins{CNI: cloudv1.CNI{Type: "cilium", Values: values}}, cloudv1.RoleControlPlane); got != proxy {
			t.Errorf("%q: kube-proxy %t", values, got)
		}
	}
}

func TestLocalPathManifest(t *testing.T) {
	manifests, _ := installs(t, cloudv1.Plugins{CSI: cloudv1.CSI{Type: "local-path"}}, cloudv1.RoleControlPlane)
	if objects := objectsOf(t, manifests["local-path"]); objects["StorageClass"]["provisioner"] != "rancher.io/local-path" || len(objects) != 7 {
		t.Errorf("got %d kinds of objects", len(objects))
	}
	if manifests, _ := installs(t, cloudv1.Plugins{CSI: cloudv1.CSI{Type: "none"}}, cloudv1.RoleControlPlane); len(manifests) > 0 {
		t.Errorf("unexpected manifests: %v", manifests)
	}
}
