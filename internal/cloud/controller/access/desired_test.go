package access

import (
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/cloud/talos"
)

func TestVersionBeforeUpgrade(t *testing.T) {
	desired := map[string]Desired{"cp": {Digest: "upgraded", Images: talos.Images{Kubelet: "kubelet:v1.35.0"}}}
	for name, c := range map[string]struct{ first, second, worker, want string }{
		"no upgrade":                         {"1.35.0", "1.35.0", "1.35.0", ""},
		"image variant":                      {"1.35.0-fat", "1.35.0-fat", "1.35.0", ""},
		"before any kubelet":                 {"1.34.2", "1.34.2-fat", "1.34.2", "1.34.2"},
		"after another unfinished upgrade":   {"1.34.1", "1.34.2", "1.34.1", "1.34.2"},
		"after the first kubelet":            {"1.34.2", "1.35.0", "1.34.2", ""},
		"blank disk":                         {"", "1.34.2", "1.34.2", "1.34.2"},
		"blank disk after the first kubelet": {"", "1.34.2", "1.35.0", ""},
		"control plane lost":                 {"", "", "1.34.2", ""},
	} {
		s := clustertest.New().With("cp", cloudv1.RoleControlPlane, 2, 0, 1).With("w", cloudv1.RoleWorker, 1, 0)
		for slot, version := range map[string]string{"cp-0": c.first, "cp-1": c.second, "w-0": c.worker} {
			s.At(slot).Status.KubernetesVersion = version
		}
		if got := versionBeforeUpgrade(s.Snapshot, desired); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
