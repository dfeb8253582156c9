package loadbalancers

import (
	"cmp"
	"maps"
	"slices"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

// wantedInstances is how many usable hosts run each load balancer. Without the server, it survives the loss of all but one.
const wantedInstances = 3

// region is what the decisions about load balancers depend on. Its maps, other than exhausted, are keyed by the name of a host.
type region struct {
	hosts map[string]*atlas.Host
	// undecided has the hosts whose stored state may be out of date.
	undecided map[string]bool
	// reports has no entry for a host that has not reported since the server started.
	reports map[string][]metalv1.LoadBalancerReport
	// foreign has the foreign instances of all hosts; see [Controller].
	foreign []unknownInstance
	// instances counts the instances on each host, and preferred those that are first in their list.
	instances, preferred map[string]int
	// exhausted has, by network, why no new instance can get an address.
	exhausted map[string]string
}

func (r *region) responds(host string) bool {
	return r.hosts[host] != nil && atlas.HostResponds(r.hosts[host])
}

// exists also reports true for a host that only a newer database had.
func (r *region) exists(host string) bool { return r.hosts[host] != nil || r.undecided[host] }

// informed reports whether each host that responds has reported, and so has had its load balancers recovered.
func (r *region) informed() bool {
	for name := range r.hosts {
		if _, reported := r.reports[name]; !reported && r.responds(name) {
			return false
		}
	}
	return true
}

// report returns the state of lb on a host, or nil if it is not known.
func (r *region) report(lb *atlas.LoadBalancer, host string) *metalv1.LoadBalancerReport {
	i := slices.IndexFunc(r.reports[host], func(report metalv1.LoadBalancerReport) bool { return report.ID == lb.UID })
	if i < 0 || !r.responds(host) {
		return nil
	}
	return &r.reports[host][i]
}

// count adds delta to the counts for the instances of lb.
func (r *region) count(lb *atlas.LoadBalancer, delta int) {
	for i, instance := range lb.Status.Instances {
		r.instances[instance.Host] += delta
		if i == 0 {
			r.preferred[instance.Host] += delta
		}
	}
}

// excludes returns why the operator does not want lb on host, or "".
func excludes(lb *atlas.LoadBalancer, host *atlas.Host) string {
	selector, err := labels.Parse(lb.Spec.HostSelector)
	switch {
	case err != nil || !selector.Matches(labels.Set(host.Labels)):
		return "does not match spec.hostSelector"
	case host.Spec.Drain:
		return "draining"
	}
	return ""
}

// usable reports whether an instance of lb on the named host counts toward wantedInstances.
func (r *region) usable(lb *atlas.LoadBalancer, name string) bool {
	host := r.hosts[name]
	return host != nil && atlas.HostReady(host) && excludes(lb, host) == ""
}

// obstacle returns why host cannot get a new instance of lb, or "".
func (r *region) obstacle(lb *atlas.LoadBalancer, host *atlas.Host) string {
	switch {
	case !r.usable(lb, host.Name) || r.undecided[host.Name]:
		return cmp.Or(excludes(lb, host), "not ready")
	case host.Spec.Unschedulable:
		return "unschedulable"
	case r.instances[host.Name] >= metalv1.MaxLoadBalancers:
		return "has too many load balancers"
	}
	return r.exhausted[lb.Spec.Network]
}

// precedesVMs reports whether lb takes its address before it selects a VM. Its owner can then find out
// whether the address is free before it configures VMs with it.
func precedesVMs(lb *atlas.LoadBalancer) bool { return lb.Labels[atlasv1.LabelOwner] != "" }

// place returns the instances that lb should have. New ones have no address yet.
func (r *region) place(lb *atlas.LoadBalancer) []atlasv1.LoadBalancerInstance {
	var instances []atlasv1.LoadBalancerInstance
	usable := 0
	for _, instance := range lb.Status.Instances {
		if r.keeps(lb, instance.Host, usable >= wantedInstances) {
			instances = append(instances, instance)
			if r.usable(lb, instance.Host) {
				usable++
			}
		}
	}
	// Wait for the first VM. An instance would assign the network a prefix, which could conflict with VMs that
	// are about to be restored.
	if len(lb.Status.Instances)+len(lb.Status.Backends) == 0 && !precedesVMs(lb) {
		return nil
	}
	candidates := slices.DeleteFunc(slices.Collect(maps.Keys(r.hosts)), func(name string) bool {
		hasInstance := slices.ContainsFunc(instances, func(in atlasv1.LoadBalancerInstance) bool { return in.Host == name })
		return usable >= wantedInstances || hasInstance || r.obstacle(lb, r.hosts[name]) != ""
	})
	slices.SortFunc(candidates, func(a, b string) int {
		return cmp.Or(cmp.Compare(r.instances[a], r.instances[b]), cmp.Compare(r.preferred[a], r.preferred[b]), cmp.Compare(a, b))
	})
	for _, name := range candidates {
		if usable < wantedInstances {
			instances = append(instances, atlasv1.LoadBalancerInstance{Host: name})
			usable++
		}
	}
	return instances
}

// keeps reports whether the instance of lb on a host stays. surplus is set if enough others precede it.
func (r *region) keeps(lb *atlas.LoadBalancer, host string, surplus bool) bool {
	if !r.responds(host) || r.undecided[host] {
		// The host may be unreachable only from the server. Removing its instance would withdraw its routes,
		// so it would hold the address and serve nothing.
		return r.exists(host)
	}
	report := r.report(lb, host)
	if excludes(lb, r.hosts[host]) != "" {
		return !r.hasSuccessor(lb, report)
	}
	return !surplus || (report != nil && report.Active)
}

// hasSuccessor reports whether a usable instance can serve each port that the one with the given report,
// which may be nil, serves.
func (r *region) hasSuccessor(lb *atlas.LoadBalancer, leaving *metalv1.LoadBalancerReport) bool {
	if len(lb.Status.Backends) == 0 {
		return true
	}
	return slices.ContainsFunc(lb.Status.Instances, func(in atlasv1.LoadBalancerInstance) bool {
		report := r.report(lb, in.Host)
		if !r.usable(lb, in.Host) || report == nil || report.Revision != lb.Status.Revision {
			return false
		}
		if leaving == nil || !leaving.Active {
			return true
		}
		return report.Error == nil && len(unservedPorts(lb, report)) <= len(unservedPorts(lb, leaving))
	})
}

// selectBackends returns those of a network's VMs that lb should check. It includes VMs that seem to be down,
// because the server may be cut off from them, or be down itself when they return.
func selectBackends(lb *atlas.LoadBalancer, vms []*atlas.VM) (backends []atlasv1.LoadBalancerBackend) {
	selector, err := labels.Parse(lb.Spec.Selector)
	if err != nil {
		return nil
	}
	for _, vm := range vms {
		wanted := !vm.Deleting() && cmp.Or(vm.Spec.Power, atlasv1.PowerRunning) == atlasv1.PowerRunning
		exists := vm.Status.MeshIPv4.IsValid() && vm.Status.State != atlasv1.StateLost
		if wanted && exists && selector.Matches(labels.Merge(vm.Labels, labels.Set{labelVM: vm.Name})) {
			backends = append(backends, atlasv1.LoadBalancerBackend{VirtualMachine: vm.Name, MeshIPv4: vm.Status.MeshIPv4})
		}
	}
	return backends
}
