package allocate

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

const (
	// conflictDelay is the age at which a load balancer gives up an address that another machine has.
	// Hosts that probe for it at the same moment mistake each other for such a machine.
	conflictDelay = 15 * time.Second
	// claimTimeout is the age by which a host should answer for a load balancer.
	claimTimeout = time.Minute
)

type balancerAction int

const (
	leaveBalancer   balancerAction = iota // change nothing
	createBalancer                        // create it
	discardBalancer                       // delete it, so that its successor gets another address
	recordBalancer                        // record its address, or absence, for the certificates, but not as the endpoint
	useBalancer                           // make it the endpoint
)

// planBalancer decides the next step for lb, which is the zero value if the tenant has no load balancer.
// No configuration gets its address before a host answers for it, and a running cluster keeps its endpoint
// until the load balancer serves and the certificates are valid for it.
func planBalancer(s *cluster.Snapshot, lb cluster.Balancer, now time.Time) (balancerAction, BalancerState) {
	if balancedGroup(s) == nil {
		if s.Balanced() || lb.Name == "" {
			return recordBalancer, BalancerState{}
		}
		return leaveBalancer, BalancerState{}
	}
	age := now.Sub(lb.Created)
	isEndpoint := s.Balanced() && s.EndpointHost() == lb.Address
	recorded := s.Tenant.Status.LoadBalancerAddress == lb.Address
	waiting := BalancerState{Pending: fmt.Sprintf("load balancer %s: %s", lb.Name, cmp.Or(lb.Message, "waiting for a host"))}
	certifying := BalancerState{Pending: fmt.Sprintf("load balancer %s takes over once the tenant is ready with certificates for %s", lb.Name, lb.Address)}
	switch {
	case lb.Name == "":
		return createBalancer, BalancerState{Pending: "creating the load balancer of the Kubernetes API"}
	case lb.Deleting:
		return leaveBalancer, waiting
	case isEndpoint && recorded && s.Endpoint.LoadBalancer == lb.Name:
		return leaveBalancer, BalancerState{}
	case isEndpoint:
		return useBalancer, BalancerState{}
	case lb.Occupied && !recorded && age >= conflictDelay:
		waiting.Stuck = age >= claimTimeout // The pool cannot skip any more addresses.
		return discardBalancer, waiting
	case !lb.Claimed:
		waiting.Stuck = age >= claimTimeout
		return leaveBalancer, waiting
	case !clusterStarted(s):
		return useBalancer, BalancerState{}
	case !lb.Ready:
		return leaveBalancer, waiting
	case !recorded:
		return recordBalancer, certifying
	case !converged(s):
		return leaveBalancer, certifying
	}
	return useBalancer, BalancerState{}
}

func clusterStarted(s *cluster.Snapshot) bool { return s.Bootstrap.Done || s.Bootstrap.Slot != "" }

// converged reports whether all machines are healthy and run the configuration for the current inputs.
func converged(s *cluster.Snapshot) bool {
	status := s.Tenant.Status
	holds := func(kind string) bool { return cluster.Condition(status.Conditions, kind).Status == meta.ConditionTrue }
	return status.ObservedInputs == s.Inputs() && holds(cloudv1.ConditionApplied) && holds(meta.ConditionReady)
}

// balancedGroup returns a control-plane group of VMs if a load balancer should be the endpoint, or else nil.
// It becomes the endpoint once all groups are on VMs, and stays it until only other machines can serve.
func balancedGroup(s *cluster.Snapshot) *cloud.NodeGroup {
	members := cluster.Filter(s.ControlPlane(), func(m *cloud.Machine) bool {
		return s.Retained(m) && (s.Configured(m) || m.Status.Ready)
	})
	// New VMs find etcd through the endpoint, so they cannot join while it leads to no member.
	noVMServes := len(members) > 0 && !slices.ContainsFunc(members, cluster.OnVM)
	stranded := s.Bootstrap.Done && noVMServes && slices.ContainsFunc(members, func(m *cloud.Machine) bool { return m.Status.Ready })
	takesOver := cloud.SpecifiedEndpoint(s.Tenant) == "" && cloud.ControlPlaneOnVMs(s.Groups)
	wanted := takesOver || s.Balanced()
	if stranded || !wanted {
		return nil
	}
	return cluster.Find(s.Groups, isVMControlPlane)
}

func isVMControlPlane(g *cloud.NodeGroup) bool {
	return cloud.GroupRole(g) == cloudv1.RoleControlPlane && !g.Deleting() && g.Spec.ProviderClass == cloud.ClassAtlas
}

// Blocks reports whether machines must wait for the load balancer, because the tenant has no other endpoint.
func (b BalancerState) Blocks(s *cluster.Snapshot) bool {
	return b.Pending != "" && s.Endpoint.URL == "" && !clusterStarted(s)
}

// EndpointCondition returns the EndpointNotRedundant condition.
func EndpointCondition(s *cluster.Snapshot, b BalancerState) meta.Condition {
	controlPlanes := s.Desired(cloudv1.RoleControlPlane)
	vms := 0
	for _, g := range cluster.Filter(s.Groups, isVMControlPlane) {
		vms += g.Spec.Count
	}
	reason := "LoadBalancer"
	var warning string
	switch {
	case b.Blocks(s): // The Applied condition reports it.
	case b.Pending != "":
		warning = b.Pending
	case !s.Balanced():
		reason = "DerivedEndpoint"
		warning = cloud.EndpointWarning(s.Tenant, controlPlanes)
	case controlPlanes < 2: // A single machine is not expected to be redundant.
	case vms < 2:
		warning = "the load balancer forwards only to VMs, and the control plane has fewer than two: add a VM, or set spec.controlPlaneEndpoint"
	case b.Hosts < 2:
		warning = fmt.Sprintf("load balancer %s runs on fewer than two hosts: add a host that matches its spec.hostSelector", s.Endpoint.LoadBalancer)
	}
	return cluster.Abnormal(cloudv1.ConditionEndpointNotRedundant, reason, warning, "AsExpected")
}
