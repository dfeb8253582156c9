package talosim

import (
	"cmp"
	"fmt"
	"time"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"freehold.dev/freehold/internal/talosim/kubeapi"
)

// pod is a system pod that Talos deploys, or a pod of an add-on.
type pod struct {
	// namespace defaults to kube-system.
	namespace, name, node, image, ip string
	labels                           map[string]string
	// workload is the owner of an add-on's pod.
	workload kubeapi.Object
}

// staticPodImages maps the control plane's static pods to their images.
func staticPodImages(cfg config.Provider, apiserverImage string) map[string]string {
	return map[string]string{
		"kube-apiserver":          apiserverImage,
		"kube-controller-manager": cfg.Cluster().ControllerManager().Image(),
		"kube-scheduler":          cfg.Cluster().Scheduler().Image(),
	}
}

// podsOf returns a machine's static pods, plus kube-proxy and flannel if they are enabled.
func podsOf(v view, cfg config.Provider, proxyImage string) []pod {
	ip := v.addr.String()
	var list []pod
	add := func(name, image string, labels map[string]string) {
		list = append(list, pod{name: name, node: v.hostname, image: image, ip: ip, labels: labels})
	}
	if v.apiserverImage != "" {
		for name, image := range staticPodImages(cfg, v.apiserverImage) {
			add(name+"-"+v.hostname, image, map[string]string{"k8s-app": name, "tier": "control-plane", "component": name})
		}
	}
	suffix := stableHostname(v.nodeID)[len("talos-"):]
	if proxyImage != "" {
		add("kube-proxy-"+suffix, proxyImage, map[string]string{"k8s-app": "kube-proxy", "tier": "node"})
	}
	if cfg.Cluster().Network().CNI().Name() == constants.FlannelCNI {
		add("kube-flannel-"+suffix, "ghcr.io/siderolabs/flannel:"+constants.FlannelVersion, map[string]string{"k8s-app": "flannel", "tier": "node"})
	}
	return list
}

// reconcilePods maintains the system pods on ready Nodes and deletes pods whose Node is gone.
// An evicted pod is deleted once its kubelet is alive and it has no finalizers.
func (c *cluster) reconcilePods(views []view, alive map[string]bool, now time.Time) {
	nodeReady := map[string]bool{}
	cordoned := map[string]bool{}
	for _, o := range c.kube.List(kubeapi.Nodes, "") {
		nodeReady[o.GetName()] = isReady(o)
		cordoned[o.GetName()] = isCordoned(o)
	}
	const dnsReplicas = 2
	dns := 0
	proxyImage := c.proxyImage()
	for _, o := range c.kube.List(kubeapi.Pods, "") {
		node := kubeapi.String(o, "spec", "nodeName")
		_, hasNode := nodeReady[node]
		terminated := o.GetDeletionTimestamp() != nil && alive[node] && len(o.GetFinalizers()) == 0
		if (node != "" && !hasNode) || terminated {
			c.kube.Delete(kubeapi.Pods, o.GetNamespace(), o.GetName())
		} else if o.GetLabels()["k8s-app"] == "kube-dns" {
			dns++
		}
	}
	for _, v := range views {
		if !v.online || !nodeReady[v.hostname] {
			continue
		}
		cfg, _ := v.session.config()
		for _, p := range podsOf(v, cfg, proxyImage) {
			c.putPod(p, now)
		}
		if dns < dnsReplicas && !cordoned[v.hostname] && cfg.Cluster().CoreDNS().Enabled() {
			dns++
			suffix := stableHostname(v.nodeID)[len("talos-"):]
			c.putPod(pod{
				name: fmt.Sprintf("coredns-7bb49dc74c-%s", suffix), node: v.hostname, image: cfg.Cluster().CoreDNS().Image(),
				ip: fmt.Sprintf("10.244.%d.2", dns-1), labels: map[string]string{"k8s-app": "kube-dns", "pod-template-hash": "7bb49dc74c"},
			}, now)
		}
	}
}

func (c *cluster) putPod(p pod, now time.Time) {
	ns := cmp.Or(p.namespace, "kube-system")
	if old, ok := c.kube.Get(kubeapi.Pods, ns, p.name); ok {
		containers, _ := old.Object["spec"].(map[string]any)["containers"].([]any)
		if len(containers) == 1 && containers[0].(map[string]any)["image"] == p.image {
			return
		}
	}
	o := kubeapi.NewObject(kubeapi.Pods, ns, p.name)
	o.SetLabels(p.labels)
	name := p.labels["k8s-app"]
	tier := p.labels["tier"]
	switch {
	case p.workload != nil:
		name = p.workload.GetName()
		o.SetAnnotations(map[string]string{annotationAddonPod: "true"})
		o.SetOwnerReferences([]metav1.OwnerReference{podOwner(p.workload)})
	case tier == "control-plane":
		o.SetAnnotations(map[string]string{"kubernetes.io/config.mirror": p.name})
	case tier == "node":
		o.SetOwnerReferences([]metav1.OwnerReference{{APIVersion: "apps/v1", Kind: "DaemonSet", Name: name, Controller: new(true)}})
	}
	at := now.UTC().Format(time.RFC3339)
	o.Object["spec"] = map[string]any{
		"nodeName": p.node, "containers": []any{map[string]any{"name": name, "image": p.image}}, "restartPolicy": "Always",
	}
	o.Object["status"] = map[string]any{
		"phase": "Running", "podIP": p.ip, "startTime": at,
		"podIPs": []any{map[string]any{"ip": p.ip}},
		"containerStatuses": []any{map[string]any{
			"name": name, "image": p.image, "ready": true, "started": true, "restartCount": int64(0),
			"state": map[string]any{"running": map[string]any{"startedAt": at}},
		}},
	}
	for _, cond := range []string{"PodScheduled", "Initialized", "ContainersReady", "Ready"} {
		kubeapi.SetCondition(o, cond, "True", "", "", now)
	}
	c.kube.Put(kubeapi.Pods, o)
}
