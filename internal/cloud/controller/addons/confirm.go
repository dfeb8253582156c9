package addons

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// leaseGrace exceeds the time after which Kubernetes considers a silent Node unreachable.
const leaseGrace = time.Minute

// bootIDs returns the known boot IDs of the machines of s.
func bootIDs(s *cluster.Snapshot) (ids []string) {
	for _, m := range s.Machines {
		if m.Status.BootID != "" {
			ids = append(ids, m.Status.BootID)
		}
	}
	return ids
}

// forgetPastBoots drops what s knows about boots other than the given ones.
func (s *session) forgetPastBoots(boots []string) {
	if slices.Equal(s.boots, boots) {
		return
	}
	s.boots = boots
	maps.DeleteFunc(s.containers, func(id string, _ machineapi.Containers) bool { return !slices.Contains(boots, id) })
	s.allPodsConfirmed = false
	clear(s.healthySince)
	clear(s.settled)
}

// confirmedAddons returns the names of the add-ons that have been reported healthy since the last restore,
// reboot or change of the spec, and still are.
func confirmedAddons(s *cluster.Snapshot, desired []cloudv1.Addon) map[string]bool {
	confirmed := map[string]bool{}
	if s.Tenant.Status.ObservedAddons == inputs(s, desired) {
		for _, a := range s.Tenant.Status.Addons {
			confirmed[a.Name] = a.State == cloudv1.AddonHealthy
		}
	}
	return confirmed
}

// confirm returns an error if the pods of one of members contradict its healthy status. After an etcd
// restore or a reboot, Kubernetes shows pods as they were until their kubelets have reported again.
// The statuses of workloads are outdated until the controller manager has started.
func (p *pass) confirm(ctx context.Context, members []member) error {
	for _, m := range members {
		// After a restore, a DaemonSet's status does not count the Nodes that are newer than the snapshot.
		if p.restored && m.Is(addon.KindDaemonSet) {
			if err := p.checkControllerManager(ctx); err != nil {
				return fmt.Errorf("%s: %w", m.Ref, err)
			}
		}
		if m.live.wantedPods == 0 {
			continue
		}
		if err := p.confirmWorkload(ctx, m.located); err != nil {
			return fmt.Errorf("%s: %w", m.Ref, err)
		}
	}
	return nil
}

func (p *pass) confirmWorkload(ctx context.Context, o located) error {
	pods, err := p.pods(ctx, o, maxItems)
	if err != nil {
		return err
	}
	pods = slices.DeleteFunc(pods, func(pod podSummary) bool { return pod.finished() || !pod.belongsTo(o.Ref) })
	p.askMachines(ctx, pods)
	var problem error
	running := 0
	for _, pod := range pods {
		if err := p.confirmPod(ctx, &pod); err != nil {
			problem = cmp.Or(problem, fmt.Errorf("pod %s: %w", pod.Metadata.Name, err))
			continue
		}
		running++
	}
	if running >= o.live.wantedPods {
		return nil
	}
	return cmp.Or(problem, fmt.Errorf("%d of its %d pods exist", len(pods), o.live.wantedPods))
}

// confirmAllPods returns an error if any pod is wrongly shown as ready. An operator may rely on that pod
// without owning it. One success lasts until a machine boots.
func (p *pass) confirmAllPods(ctx context.Context) error {
	if p.allPodsConfirmed || p.allPodsError != nil {
		return p.allPodsError
	}
	_, p.allPodsError = listPages(ctx, p.kube, longRunningPods, func(pods []podSummary) error {
		// No operator runs static pods. Kubernetes itself notices when a machine stays unreachable.
		pods = slices.DeleteFunc(pods, func(pod podSummary) bool {
			static := pod.Metadata.OwnerReferences[0].Kind == "Node"
			m := p.machineOf(&pod)
			reachable := m != nil && m.Status.Connected
			return static || !reachable || !pod.ready()
		})
		p.askMachines(ctx, pods)
		for _, pod := range pods {
			if err := p.confirmPod(ctx, &pod); err != nil {
				return fmt.Errorf("pod %s/%s: %w", pod.Metadata.Namespace, pod.Metadata.Name, err)
			}
		}
		return nil
	})
	p.allPodsConfirmed = p.allPodsError == nil
	return p.allPodsError
}

// askMachines updates p.containers for the machines of the pods that have not been seen running. It asks
// each machine at most once in a pass.
func (p *pass) askMachines(ctx context.Context, pods []podSummary) {
	var machines []*cloud.Machine
	for _, pod := range pods {
		m := p.machineOf(&pod)
		reachable := m != nil && m.Status.Connected
		if !reachable || !pod.ready() || p.seenRunning(&pod, m) {
			continue
		}
		if _, asked := p.machineErrors[m.Name]; !asked {
			p.machineErrors[m.Name] = nil
			machines = append(machines, m)
		}
	}
	running := make([]machineapi.Containers, len(machines))
	errs := make([]error, len(machines))
	cluster.ForEach(machines, func(i int, m *cloud.Machine) { running[i], errs[i] = p.runningContainers(ctx, m) })
	for i, m := range machines {
		p.machineErrors[m.Name] = errs[i]
		if errs[i] == nil {
			p.containers[m.Status.BootID] = running[i]
		}
	}
}

// machineOf returns the machine of the pod's Node, or nil unless exactly one matches it best.
func (p *pass) machineOf(pod *podSummary) *cloud.Machine {
	node := pod.Spec.NodeName
	candidates := cluster.Filter(p.machines, func(m *cloud.Machine) bool { return node == cluster.NodeName(m) })
	if len(candidates) == 0 {
		candidates = cluster.Filter(p.machines, func(m *cloud.Machine) bool { return kubeprobe.AddsDomain(node, cluster.NodeName(m)) })
	}
	if node == "" || len(candidates) != 1 {
		return nil
	}
	return candidates[0]
}

// seenRunning reports whether the pod's containers have been seen running in the current boot of m.
func (p *pass) seenRunning(pod *podSummary, m *cloud.Machine) bool {
	for _, c := range pod.Status.ContainerStatuses {
		_, id, found := strings.Cut(c.ContainerID, "://")
		if found && !p.containers[m.Status.BootID].Has(pod.Metadata.Namespace, pod.Metadata.Name, c.Name, id) {
			return false
		}
	}
	return true
}

func (p *pass) confirmPod(ctx context.Context, pod *podSummary) error {
	if !pod.ready() {
		return errors.New(cmp.Or(pod.obstacle(), "it is not ready"))
	}
	m := p.machineOf(pod)
	if m == nil {
		return p.checkLease(ctx, pod.Spec.NodeName)
	}
	switch err := p.machineErrors[m.Name]; {
	case p.seenRunning(pod, m):
		return nil
	case !m.Status.Connected:
		return fmt.Errorf("machine %s is disconnected", cluster.Describe(m))
	case err != nil:
		return fmt.Errorf("ask machine %s: %w", cluster.Describe(m), err)
	}
	return fmt.Errorf("it is shown as ready, but is not running on machine %s", cluster.Describe(m))
}

// checkLease returns an error if a Node has stopped reporting. A restore brings back the Nodes of removed
// machines, together with their pods.
func (k *kube) checkLease(ctx context.Context, node string) error {
	renewed, err := k.renewTime(ctx, "kube-node-lease", node)
	if err != nil {
		return err
	}
	if !renewed.IsZero() && time.Since(renewed) > leaseGrace {
		return fmt.Errorf("its Node has stopped renewing its lease, or has a slow clock; if the machine is gone, run: kubectl delete node %s", node)
	}
	return nil
}

// checkControllerManager returns an error until the controller manager has renewed its lease during s.
// Without leader election there is no lease to wait for.
func (s *session) checkControllerManager(ctx context.Context) error {
	renewed, err := s.renewTime(ctx, "kube-system", "kube-controller-manager")
	if err != nil || renewed.IsZero() {
		return err
	}
	if s.firstRenewal.IsZero() {
		s.firstRenewal = renewed
	}
	if renewed.Equal(s.firstRenewal) {
		return errors.New("waiting for kube-controller-manager to renew its lease")
	}
	return nil
}

// renewTime returns when a lease was last renewed, or the zero time if it does not exist.
func (k *kube) renewTime(ctx context.Context, namespace, name string) (time.Time, error) {
	var lease struct{ Spec struct{ RenewTime time.Time } }
	err := k.get(ctx, "/apis/coordination.k8s.io/v1/namespaces/"+namespace+"/leases/"+url.PathEscape(clip(name)), &lease)
	if ignoreNotFound(err) != nil {
		return time.Time{}, fmt.Errorf("read lease %s/%s: %w", namespace, name, err)
	}
	return lease.Spec.RenewTime, nil
}
