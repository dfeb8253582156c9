package talosim

import (
	"fmt"
	"strings"

	"github.com/cosi-project/runtime/pkg/safe"
	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"github.com/siderolabs/talos/pkg/machinery/resources/k8s"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/util/yaml"

	"freehold.dev/freehold/internal/kernel/yamlbudget"
	"freehold.dev/freehold/internal/talosim/kubeapi"
)

// manifestsOf returns the text of a control plane's bootstrap manifests, by resource ID.
func manifestsOf(cfg config.Provider) map[string]string {
	workload := func(kind, name, image string) string {
		return fmt.Sprintf(`{"apiVersion":"apps/v1","kind":%q,"metadata":{"namespace":"kube-system","name":%[2]q},`+
			`"spec":{"template":{"spec":{"containers":[{"name":%[2]q,"image":%[3]q}]}}}}`, kind, name, image)
	}
	c := cfg.Cluster()
	out := map[string]string{
		"00-kubelet-bootstrapping-token": `{"apiVersion":"v1","kind":"Secret","metadata":{"namespace":"kube-system","name":"bootstrap-token-` + c.Token().ID() + `"},` +
			`"stringData":{"token-secret":"` + c.Token().Secret() + `"}}`,
		"11-kube-config-in-cluster": `{"apiVersion":"v1","kind":"ConfigMap","metadata":{"namespace":"kube-system","name":"kubeconfig-in-cluster"}}`,
	}
	if c.Proxy().Enabled() {
		out["10-kube-proxy"] = workload("DaemonSet", "kube-proxy", c.Proxy().Image())
	}
	if c.CoreDNS().Enabled() {
		out["11-core-dns"] = workload("Deployment", "coredns", c.CoreDNS().Image())
	}
	if c.Network().CNI().Name() == constants.FlannelCNI {
		out["05-flannel"] = workload("DaemonSet", "kube-flannel", "ghcr.io/siderolabs/flannel:"+constants.FlannelVersion)
	}
	for _, m := range c.InlineManifests() {
		if yamlbudget.Check(m.Contents(), maxConfigSize) == nil {
			out["99-"+m.Name()] = m.Contents()
		}
	}
	return out
}

// putManifests publishes the bootstrap manifests of a control plane, drops those that are no longer
// configured, and creates the missing Kubernetes objects.
func (s *session) putManifests(cfg config.Provider) {
	if !cfg.Machine().Type().IsControlPlane() {
		return
	}
	texts := manifestsOf(cfg)
	for id, text := range texts {
		r := k8s.NewManifest(k8s.ControlPlaneNamespaceName, id)
		const bufferSize = 4096
		decoder := yaml.NewYAMLOrJSONDecoder(strings.NewReader(text), bufferSize)
		for {
			var object map[string]any
			if decoder.Decode(&object) != nil {
				break
			}
			if object != nil {
				r.TypedSpec().Items = append(r.TypedSpec().Items, k8s.SingleManifest{Object: object})
			}
		}
		s.put(r)
	}
	list, _ := safe.StateListAll[*k8s.Manifest](s.ctx, s.res) // It fails only once the boot has ended.
	for r := range list.All() {
		if _, ok := texts[r.Metadata().ID()]; !ok {
			s.drop(r.Metadata())
		}
	}
	s.createManifests()
}

// createManifests creates the missing objects, once the API server runs. Like Talos, it never
// updates or deletes one.
func (s *session) createManifests() {
	s.m.mu.Lock()
	c := s.cluster
	running := s.apiserverImage != ""
	s.m.mu.Unlock()
	if !running {
		return
	}
	list, _ := safe.StateListAll[*k8s.Manifest](s.ctx, s.res)
	for r := range list.All() {
		for _, item := range r.TypedSpec().Items {
			c.kube.CreateIfMissing((&unstructured.Unstructured{Object: item.Object}).DeepCopy())
		}
	}
}

// proxyImage returns the image of the kube-proxy DaemonSet, or "" if there is none.
func (c *cluster) proxyImage() string {
	o, ok := c.kube.Get(kubeapi.DaemonSets, "kube-system", "kube-proxy")
	if !ok {
		return ""
	}
	containers, _, _ := unstructured.NestedSlice(o.Object, "spec", "template", "spec", "containers")
	for _, container := range containers {
		if fields, ok := container.(map[string]any); ok {
			return fmt.Sprint(fields["image"])
		}
	}
	return ""
}
