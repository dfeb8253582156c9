package manifest

import "testing"

func TestCompare(t *testing.T) {
	object := func(apiVersion, kind, name, value string) map[string]any {
		return map[string]any{"apiVersion": apiVersion, "kind": kind, "metadata": map[string]any{"namespace": "kube-system", "name": name}, "spec": value}
	}
	manifests := func(value string) []map[string]any {
		return []map[string]any{
			object("apps/v1", "DaemonSet", "kube-proxy", value), object("batch/v1", "Job", "install", value),
			object("v1", "ConfigMap", "same", ""), object("v1", "ConfigMap", "same", "shadowed "+value), object("v1", "ConfigMap", value, ""),
		}
	}
	known, changed := compare(nil, manifests("old"))
	if len(changed) > 0 {
		t.Errorf("objects that were seen for the first time count as changed: %v", changed)
	}
	digests, changed := compare(known, manifests("new"))
	if len(changed) != 1 || keyOf(changed[0]) != kubeProxy {
		t.Errorf("changed = %v, want only kube-proxy", changed)
	}
	if digests[kubeProxy] != known[kubeProxy] {
		t.Error("a change was recorded before it was applied")
	}
}
