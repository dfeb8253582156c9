package loadbalancers

import (
	"fmt"
	"maps"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

// The reasons for which a load balancer is not Ready, other than those in atlasv1.
const (
	reasonConfiguring     = "Configuring"
	reasonNoHost          = "NoHost"
	reasonHostError       = "HostError"
	reasonHostUnreachable = "HostUnreachable"
	reasonDiffers         = "Differs"
	reasonDeleting        = "Deleting"
)

// maxNames is how many hosts or ports a message lists.
const maxNames = 5

// observe records which host answers for lb and which backends are healthy. It returns the reason and the
// message of the Ready condition. The reason is empty if lb is Ready.
func (r *region) observe(lb *atlas.LoadBalancer) (reason, message string) {
	s := &lb.Status
	var active *metalv1.LoadBalancerReport
	s.Host = ""
	for _, instance := range s.Instances {
		report := r.report(lb, instance.Host)
		// The last report of a dead host still says that it is active.
		if report != nil && report.Active && (active == nil || report.Term > active.Term) {
			s.Host, active = instance.Host, report
		}
	}
	awaitsAddress := active == nil && precedesVMs(lb)
	switch {
	case len(s.Backends) == 0 && !awaitsAddress:
		return atlasv1.ReasonNoHealthyBackend, fmt.Sprintf("no running VM in network %q matches %s", lb.Spec.Network, lb.Spec.Selector)
	case active == nil:
		return r.explainInactive(lb)
	case active.Error != nil:
		return explainFault(s.Host, active.Error)
	case active.Revision != s.Revision:
		return reasonConfiguring, fmt.Sprintf("waiting for host %s to check the VMs", s.Host)
	}
	healthy := recordHealth(s.Backends, active.FailedChecks)
	unserved := unservedPorts(lb, active)
	if len(unserved) > 0 {
		return atlasv1.ReasonNoHealthyBackend, "no VM passes the health check of port " + atlas.Abbreviate(unserved, maxNames)
	}
	if slices.ContainsFunc(lb.Spec.Ports, func(port atlasv1.LoadBalancerPort) bool { return hostPort(port).CheckPort == 0 }) {
		return "", fmt.Sprintf("%d of %d VMs respond; set a health check to test the UDP service too", healthy, len(s.Backends))
	}
	return "", fmt.Sprintf("%d of %d VMs are healthy", healthy, len(s.Backends))
}

// explainInactive returns why no host is known to answer for lb.
func (r *region) explainInactive(lb *atlas.LoadBalancer) (reason, message string) {
	if len(r.hosts) == 0 {
		return reasonNoHost, "the region has no hosts; add one"
	}
	if len(lb.Status.Instances) == 0 {
		byObstacle := map[string][]string{}
		for name, host := range r.hosts {
			obstacle := r.obstacle(lb, host)
			byObstacle[obstacle] = append(byObstacle[obstacle], name)
		}
		return reasonNoHost, "no host can run it (" + atlas.DescribeObstacles(byObstacle) + ")"
	}
	reason, message = reasonConfiguring, "waiting for a host to take the address"
	var silent []string
	for _, instance := range lb.Status.Instances {
		if !r.responds(instance.Host) {
			silent = append(silent, instance.Host)
		}
		report := r.report(lb, instance.Host)
		if report != nil && report.Error != nil && reason == reasonConfiguring {
			reason, message = explainFault(instance.Host, report.Error)
		}
	}
	if len(silent) > 0 {
		return reasonHostUnreachable, fmt.Sprintf("host %s does not respond to the server, but may be serving the address; %s", atlas.Abbreviate(silent, maxNames), message)
	}
	return reason, message
}

func explainFault(host string, fault *metalv1.Fault) (reason, message string) {
	message = fmt.Sprintf("host %s: %.500s", host, fault.Message)
	if fault.Reason == metalv1.ReasonAddressInUse {
		return atlasv1.ReasonAddressInUse, message
	}
	return reasonHostError, message
}

// recordHealth returns the number of healthy backends.
func recordHealth(backends []atlasv1.LoadBalancerBackend, failed []metalv1.FailedCheck) (healthy int) {
	for i := range backends {
		b := &backends[i]
		j := slices.IndexFunc(failed, func(f metalv1.FailedCheck) bool { return f.Backend == b.MeshIPv4 })
		if j >= 0 {
			b.Message = fmt.Sprintf("port %d/%.3s: %.100s", failed[j].Port, failed[j].Protocol, failed[j].Message)
			continue
		}
		b.Healthy = true
		healthy++
	}
	return healthy
}

func withoutHealth(backends []atlasv1.LoadBalancerBackend) (plain []atlasv1.LoadBalancerBackend) {
	for _, b := range backends {
		plain = append(plain, atlasv1.LoadBalancerBackend{VirtualMachine: b.VirtualMachine, MeshIPv4: b.MeshIPv4})
	}
	return plain
}

// unservedPorts describes the ports on which every backend fails its check.
func unservedPorts(lb *atlas.LoadBalancer, report *metalv1.LoadBalancerReport) (ports []string) {
	for _, port := range lb.Spec.Ports {
		p := hostPort(port)
		var causes []string
		for _, f := range report.FailedChecks {
			if f.Protocol == p.Protocol && f.Port == p.Port {
				causes = append(causes, f.Message)
			}
		}
		if len(causes) > 0 && len(causes) >= len(lb.Status.Backends) {
			ports = append(ports, fmt.Sprintf("%d/%s (%.100s)", p.Port, p.Protocol, causes[0]))
		}
	}
	return ports
}

// awaitedRemovals describes what the deletion of lb waits for. It returns "" once no host can have the address.
func (r *region) awaitedRemovals(lb *atlas.LoadBalancer) string {
	for _, instance := range lb.Status.Instances {
		switch host := instance.Host; {
		case r.report(lb, host) != nil:
			return fmt.Sprintf("waiting for host %s to drop it", host)
		case r.exists(host) && !r.responds(host):
			return fmt.Sprintf(`waiting for host %[1]s, which does not respond; if it is permanently lost, power it off and run "freehold delete host %[1]s --force"`, host)
		}
	}
	return ""
}

// describeReassignment returns a message if no host serves lb and an unknown VM has its address, and otherwise "".
// An instance would take that address as soon as the VM restarts.
func (r *region) describeReassignment(lb *atlas.LoadBalancer) (message string) {
	for _, name := range slices.Sorted(maps.Keys(r.hosts)) {
		report := r.report(lb, name)
		if report != nil && report.Active {
			return ""
		}
		for _, vm := range r.hosts[name].Status.UnknownVMs {
			if slices.Contains(vm.Addresses, lb.Spec.Address) {
				message = fmt.Sprintf("unknown VM %s on host %s has %s; if the load balancer was deleted after the database was backed up, delete it again",
					vm.ID, name, lb.Spec.Address)
			}
		}
	}
	return message
}
