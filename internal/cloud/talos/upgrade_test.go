package talos

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

func TestCheckUpgrade(t *testing.T) {
	for _, c := range []struct {
		from, to          string
		talos, kubernetes bool
	}{
		{"1.12.5", "1.12.6", true, true},
		{"1.11.3", "1.12.6", true, true},
		{"1.12.6", "1.12.5", true, true},
		{"1.10.1", "1.12.6", false, false},
		{"1.12.6", "1.11.6", true, false},
		{"1.12.6", "1.8.0", false, false},
		{"1.12.6", "2.0.0", false, false},
	} {
		if err := CheckTalosUpgrade(c.from, c.to); (err == nil) != c.talos {
			t.Errorf("Talos from %s to %s: %v", c.from, c.to, err)
		}
		if err := CheckKubernetesUpgrade(c.from, c.to); (err == nil) != c.kubernetes {
			t.Errorf("Kubernetes from %s to %s: %v", c.from, c.to, err)
		}
	}
}

func TestAtVersion(t *testing.T) {
	for image, want := range map[string]string{
		"ghcr.io/siderolabs/installer:v1.12.5":           "ghcr.io/siderolabs/installer:v1.12.6",
		"factory.talos.dev/installer/376567988a:v1.12.5": "factory.talos.dev/installer/376567988a:v1.12.6",
		"registry:5000/installer":                        "",
		"registry:5000/installer:mine":                   "",
		"registry/installer:v1.12.5@sha256:0123":         "",
	} {
		if got, ok := AtVersion(image, "1.12.6"); ok != (want != "") || ok && got != want {
			t.Errorf("%s: %s, %t", image, got, ok)
		}
	}
}

func TestWithClientsAt(t *testing.T) {
	digest := "@sha256:" + strings.Repeat("0", 64)
	for name, c := range map[string]struct{ patch, kubelet string }{
		"default images":   {"", "1.34.2"},
		"kubelet variant":  {`{machine: {kubelet: {image: "r.lan/kubelet:v1.35.1-fat"}}}`, "1.34.2-fat"},
		"kubelet digest":   {`{machine: {kubelet: {image: "r.lan/kubelet:v1.35.1` + digest + `"}}}`, "1.34.2"},
		"scheduler digest": {`{cluster: {scheduler: {image: "r.lan/scheduler:v1.35.1` + digest + `"}}}`, "1.34.2"},
	} {
		text, err := WithClientsAt(patchedConfig(t, cloudv1.RoleControlPlane, c.patch), c.kubelet)
		if err != nil {
			t.Fatal(err)
		}
		images, err := ImagesOf(text)
		if err != nil {
			t.Fatal(err)
		}
		for image, want := range map[string]string{
			images.APIServer: "1.35.1", images.Kubelet: c.kubelet, images.ControllerManager: "1.34.2", images.Scheduler: "1.34.2",
		} {
			if !strings.HasSuffix(image, ":v"+want) {
				t.Errorf("%s: got the image %s, want version %s", name, image, want)
			}
		}
	}
}
