package talosim

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"

	"freehold.dev/freehold/internal/talosim/kubeapi"
)

// node returns the machine's Node, or false if it is not registered.
func (s *session) node() (kubeapi.Object, bool) {
	s.m.mu.Lock()
	c := s.cluster
	name := s.hostname
	s.m.mu.Unlock()
	if c == nil {
		return nil, false
	}
	return c.kube.Get(kubeapi.Nodes, "", name)
}

func isReady(node kubeapi.Object) bool { return kubeapi.Condition(node, "Ready") == "True" }

func isCordoned(node kubeapi.Object) bool { return kubeapi.Bool(node, "spec", "unschedulable") }

// reconcileNodes updates Nodes and system pods to match the machines. It returns the time of the
// next pending transition, or the zero time if there is none.
func (c *cluster) reconcileNodes(now time.Time) time.Time {
	views := c.views()
	if !c.serving(views) || !c.runsControllers(views) {
		c.pending = map[string]time.Time{}
		return time.Time{}
	}
	timing := c.sim.timing
	var next time.Time
	used := map[string]bool{}
	// due reports whether the delay for key has elapsed, counting from the first call with that
	// key.
	due := func(key string, after time.Duration) bool {
		used[key] = true
		at, ok := c.pending[key]
		if !ok {
			at = now.Add(after)
			c.pending[key] = at
		}
		if !at.After(now) {
			delete(c.pending, key)
			return true
		}
		if next.IsZero() || at.Before(next) {
			next = at
		}
		return false
	}
	apiServers := apiServerConfigs(views)
	c.publishRootCA(apiServers)
	alive := map[string]bool{}
	for _, v := range views {
		if v.kubeletImage == "" || !v.online || !c.kubeletAuthenticates(v, apiServers) {
			continue
		}
		alive[v.hostname] = true
		o, ok := c.kube.Get(kubeapi.Nodes, "", v.hostname)
		if !ok {
			if !due("register/"+v.hostname, timing.NodeRegister) {
				continue
			}
			o = c.newNode(v, now)
			c.kube.Put(kubeapi.Nodes, o)
		}
		if c.updateNode(o, v) {
			c.kube.Put(kubeapi.Nodes, o)
		}
		if isReady(o) {
			continue
		}
		if !c.hasCNI(views) {
			if kubeapi.Condition(o, "Ready") != "False" {
				setReady(o, "False", "KubeletNotReady", noCNIMessage, now)
				c.kube.Put(kubeapi.Nodes, o)
			}
		} else if due("ready/"+v.hostname, timing.NodeReady) {
			setReady(o, "True", "KubeletReady", "kubelet is posting ready status", now)
			c.kube.Put(kubeapi.Nodes, o)
		}
	}
	for _, o := range c.kube.List(kubeapi.Nodes, "") {
		name := o.GetName()
		if alive[name] || kubeapi.Condition(o, "Ready") == "Unknown" {
			continue
		}
		if due("lost/"+name, timing.NodeLost) {
			setReady(o, "Unknown", "NodeStatusUnknown", "Kubelet stopped posting node status.", now)
			c.kube.Put(kubeapi.Nodes, o)
		}
	}
	c.reconcilePods(views, alive, now)
	c.reconcileVolumes(views, alive)
	c.reconcileAddons(now)
	maps.DeleteFunc(c.pending, func(key string, _ time.Time) bool { return !used[key] })
	return next
}

func (c *cluster) newNode(v view, now time.Time) kubeapi.Object {
	o := kubeapi.NewObject(kubeapi.Nodes, "", v.hostname)
	o.Object["spec"] = map[string]any{}
	status := map[string]any{
		"daemonEndpoints": map[string]any{"kubeletEndpoint": map[string]any{"Port": int64(constants.KubeletPort)}},
	}
	o.Object["status"] = status
	for _, cond := range []struct{ typ, reason, message string }{
		{"MemoryPressure", "KubeletHasSufficientMemory", "kubelet has sufficient memory available"},
		{"DiskPressure", "KubeletHasNoDiskPressure", "kubelet has no disk pressure"},
		{"PIDPressure", "KubeletHasSufficientPID", "kubelet has sufficient PID available"},
	} {
		kubeapi.SetCondition(o, cond.typ, "False", cond.reason, cond.message, now)
	}
	setReady(o, "False", "KubeletNotReady", noCNIMessage, now)
	return o
}

func setReady(o kubeapi.Object, status, reason, message string, now time.Time) {
	kubeapi.SetCondition(o, "Ready", status, reason, message, now)
}

// updateNode sets the fields that the kubelet and Talos own, and reports whether any changed.
func (c *cluster) updateNode(o kubeapi.Object, v view) bool {
	cfg, _ := v.session.config()
	rec := v.m.rec.MachineSpec
	labels := map[string]string{
		"beta.kubernetes.io/arch": "amd64", "beta.kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64", "kubernetes.io/os": "linux",
		"kubernetes.io/hostname": v.hostname,
	}
	if v.role.IsControlPlane() {
		labels[constants.LabelNodeRoleControlPlane] = ""
	}
	machineID := uuid.NewSHA1(uuid.NameSpaceOID, []byte(v.nodeID))
	info := map[string]any{
		"machineID": strings.ReplaceAll(machineID.String(), "-", ""), "systemUUID": rec.UUID, "bootID": v.session.bootID,
		"kernelVersion": constants.DefaultKernelVersion, "osImage": fmt.Sprintf("Talos (%s)", v.version),
		"containerRuntimeVersion": "containerd://" + constants.DefaultContainerdVersion, "kubeletVersion": kubernetesVersion(v.kubeletImage), "kubeProxyVersion": "",
		"operatingSystem": "linux", "architecture": "amd64",
	}
	resources := map[string]any{
		"cpu": fmt.Sprint(rec.Cores), "memory": fmt.Sprintf("%dMi", rec.MemoryMiB), "pods": "110", "ephemeral-storage": fmt.Sprintf("%dGi", rec.DiskGiB),
	}
	before := o.DeepCopy()
	kubeapi.MergeLabels(o, labels)
	syncLabels(o, cfg.Machine().NodeLabels())
	if v.role.IsControlPlane() {
		syncTaint(o, !cfg.Cluster().ScheduleOnControlPlanes())
	}
	kubeapi.MergeAnnotations(o, cfg.Machine().NodeAnnotations())
	syncCordon(o, v.stage)
	kubeapi.Set(o, info, "status", "nodeInfo")
	kubeapi.Set(o, resources, "status", "capacity")
	kubeapi.Set(o, resources, "status", "allocatable")
	kubeapi.Set(o, []any{
		map[string]any{"type": "InternalIP", "address": v.addr.String()},
		map[string]any{"type": "Hostname", "address": v.hostname},
	}, "status", "addresses")
	return !reflect.DeepEqual(before, o)
}

// syncCordon cordons a Node while its machine shuts down and uncordons it at boot. Like Talos, it
// does not uncordon a Node that someone else cordoned.
func syncCordon(o kubeapi.Object, stage runtime.MachineStage) {
	switch stage {
	case runtime.MachineStageUpgrading, runtime.MachineStageResetting, runtime.MachineStageShuttingDown:
		if !isCordoned(o) {
			kubeapi.MergeAnnotations(o, map[string]string{constants.AnnotationCordonedKey: constants.AnnotationCordonedValue})
			kubeapi.Set(o, true, "spec", "unschedulable")
		}
	case runtime.MachineStageBooting, runtime.MachineStageRunning:
		annotations := o.GetAnnotations()
		if _, ok := annotations[constants.AnnotationCordonedKey]; ok {
			delete(annotations, constants.AnnotationCordonedKey)
			o.SetAnnotations(annotations)
			kubeapi.Set(o, false, "spec", "unschedulable")
		}
	}
}

// drain waits briefly for the machine's Node to be cordoned, unless the Kubernetes API is down.
func (s *session) drain() {
	ctx, cancel := context.WithTimeout(s.ctx, s.m.sim.timing.Shutdown+time.Second)
	defer cancel()
	for range s.cluster.notify.changes(ctx) {
		if n, ok := s.node(); !ok || isCordoned(n) || !s.cluster.serving(s.cluster.views()) {
			return
		}
	}
}

// kubernetesVersion returns the version of a Kubernetes component image, with the "v" prefix.
func kubernetesVersion(image string) string {
	if tag, ok := imageTag(image); ok {
		return tag
	}
	return "v" + constants.DefaultKubernetesVersion
}

// syncLabels sets the labels of the configuration, and removes those of an earlier one.
func syncLabels(o kubeapi.Object, configured map[string]string) {
	var owned []string
	_ = json.Unmarshal([]byte(o.GetAnnotations()[constants.AnnotationOwnedLabels]), &owned) // A new Node has none.
	labels := o.GetLabels()
	maps.DeleteFunc(labels, func(key, _ string) bool { return slices.Contains(owned, key) })
	maps.Copy(labels, configured)
	o.SetLabels(labels)
	text, _ := json.Marshal(slices.Sorted(maps.Keys(configured))) // Strings always marshal.
	kubeapi.MergeAnnotations(o, map[string]string{constants.AnnotationOwnedLabels: string(text)})
}

// syncTaint adds or removes the taint that keeps ordinary pods off a control-plane Node.
func syncTaint(o kubeapi.Object, tainted bool) {
	spec, _ := o.Object["spec"].(map[string]any)
	taints, _ := spec["taints"].([]any)
	i := slices.IndexFunc(taints, func(taint any) bool {
		fields, _ := taint.(map[string]any)
		return fields["key"] == constants.LabelNodeRoleControlPlane
	})
	if tainted && i < 0 {
		kubeapi.Set(o, append(taints, map[string]any{"key": constants.LabelNodeRoleControlPlane, "effect": "NoSchedule"}), "spec", "taints")
	} else if !tainted && i >= 0 {
		kubeapi.Set(o, slices.Delete(taints, i, i+1), "spec", "taints")
	}
}
