package talosim

import (
	"fmt"
	"reflect"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/talosim/kubeapi"
)

const (
	// annotationAddonPod marks the pods that reconcileAddons maintains.
	annotationAddonPod = "talosim/addon-pod"
	// maxReplicas bounds the pods of a Deployment or StatefulSet.
	maxReplicas = 110
)

// reconcileAddons gives the workloads of add-ons ready pods and a status, although nothing runs. Other
// workloads get neither, so that they do not seem to run. A pod leaves a lost or cordoned Node at once.
func (c *cluster) reconcileAddons(now time.Time) {
	var ready, schedulable []string
	for _, node := range c.kube.List(kubeapi.Nodes, "") {
		if !isReady(node) {
			continue
		}
		ready = append(ready, node.GetName())
		if !isCordoned(node) {
			schedulable = append(schedulable, node.GetName())
		}
	}
	wanted := map[[2]string]bool{} // by namespace and name
	for _, r := range []*kubeapi.Resource{kubeapi.DaemonSets, kubeapi.Deployments, kubeapi.StatefulSets} {
		for _, o := range c.kube.List(r, "") {
			if o.GetLabels()[cloudv1.LabelAddon] == "" {
				continue
			}
			var pods []pod
			var status map[string]any
			if r == kubeapi.DaemonSets {
				pods, status = placeDaemons(o, ready)
			} else {
				pods, status = placeReplicas(o, schedulable)
			}
			for _, p := range pods {
				wanted[[2]string{p.namespace, p.name}] = true
				c.putPod(p, now)
			}
			if !reflect.DeepEqual(o.Object["status"], status) {
				c.kube.SetStatus(r, o, status)
			}
		}
	}
	for _, o := range c.kube.List(kubeapi.Pods, "") {
		if o.GetAnnotations()[annotationAddonPod] != "" && !wanted[[2]string{o.GetNamespace(), o.GetName()}] {
			c.kube.Delete(kubeapi.Pods, o.GetNamespace(), o.GetName())
		}
	}
}

// placeDaemons returns the pods and the status of a DaemonSet.
func placeDaemons(workload kubeapi.Object, nodes []string) (pods []pod, status map[string]any) {
	for _, node := range nodes {
		pods = append(pods, addonPod(workload, node, node))
	}
	count := int64(len(pods))
	return pods, map[string]any{"desiredNumberScheduled": count, "updatedNumberScheduled": count, "numberAvailable": count}
}

// placeReplicas returns the pods and the status of a Deployment or StatefulSet.
func placeReplicas(workload kubeapi.Object, nodes []string) (pods []pod, status map[string]any) {
	replicas, specified, _ := unstructured.NestedInt64(workload.Object, "spec", "replicas")
	if !specified {
		replicas = 1
	}
	if len(nodes) > 0 {
		for i := range int(min(replicas, maxReplicas)) {
			node := nodes[i%len(nodes)]
			pods = append(pods, addonPod(workload, fmt.Sprintf("%d-%s", i, node), node))
		}
	}
	return pods, map[string]any{"replicas": replicas, "updatedReplicas": replicas, "availableReplicas": int64(len(pods))}
}

func addonPod(workload kubeapi.Object, suffix, node string) pod {
	labels, _, _ := unstructured.NestedStringMap(workload.Object, "spec", "template", "metadata", "labels")
	return pod{namespace: workload.GetNamespace(), name: workload.GetName() + "-" + suffix, node: node, labels: labels, workload: workload}
}

// podOwner returns the owner of a workload's pods. The ReplicaSet of a Deployment is not stored.
func podOwner(workload kubeapi.Object) metav1.OwnerReference {
	owner := metav1.OwnerReference{APIVersion: "apps/v1", Kind: workload.GetKind(), Name: workload.GetName(), Controller: new(true)}
	if owner.Kind == "Deployment" {
		owner.Kind = "ReplicaSet"
		owner.Name += "-7bb49dc74c"
	}
	return owner
}
