package talosim

import (
	"reflect"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/talosim/kubeapi"
)

// reconcileAddons reports the workloads of add-ons as available while a Node is ready, although no pods
// run. Other workloads get no status, so that they do not seem to run.
func (c *cluster) reconcileAddons() {
	var ready int64
	for _, node := range c.kube.List(kubeapi.Nodes, "") {
		if isReady(node) {
			ready++
		}
	}
	for _, r := range []*kubeapi.Resource{kubeapi.DaemonSets, kubeapi.Deployments, kubeapi.StatefulSets} {
		for _, o := range c.kube.List(r, "") {
			if o.GetLabels()[cloudv1.LabelAddon] == "" {
				continue
			}
			replicas, specified, _ := unstructured.NestedInt64(o.Object, "spec", "replicas")
			if !specified {
				replicas = 1
			}
			status := map[string]any{"replicas": replicas, "updatedReplicas": replicas, "availableReplicas": replicas * min(ready, 1)}
			if r == kubeapi.DaemonSets {
				status = map[string]any{"desiredNumberScheduled": ready, "updatedNumberScheduled": ready, "numberAvailable": ready}
			}
			if !reflect.DeepEqual(o.Object["status"], status) {
				c.kube.SetStatus(r, o, status)
			}
		}
	}
}
