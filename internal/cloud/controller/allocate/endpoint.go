package allocate

import (
	"cmp"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/join"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/kernel/store"
)

// ImportEndpoint records the endpoint of an imported cluster whose tenant does not specify one.
func ImportEndpoint(tx store.Tx, uid, url string) error {
	return cluster.EndpointRecord.Write(tx, uid, cluster.Endpoint{URL: url})
}

// updateEndpoint calls chooseEndpoint and stores what it changed.
func (a *allocation) updateEndpoint(provisioners map[string]provider.Provisioner) error {
	before := *a.Snapshot
	a.chooseEndpoint(provisioners)
	if a.Bootstrap.Slot != before.Bootstrap.Slot {
		if err := join.SetBootstrapSlot(a.tx, a.Tenant.UID, a.Bootstrap.Slot); err != nil {
			return err
		}
	}
	if a.Endpoint.URL == before.Endpoint.URL && a.Endpoint.Slot == before.Endpoint.Slot {
		return nil
	}
	return cluster.EndpointRecord.Write(a.tx, a.Tenant.UID, a.Endpoint)
}

// chooseEndpoint selects the machine that bootstraps etcd and, unless the spec has one, the
// control-plane endpoint.
func (a *allocation) chooseEndpoint(provisioners map[string]provider.Provisioner) {
	a.Endpoint.Slot = endpointSlot(a.Snapshot, provisioners)
	host := a.At(a.Endpoint.Slot)
	if m := bootstrapCandidate(a.Snapshot); m != nil {
		a.Bootstrap.Slot = cluster.Slot(m)
		if a.Endpoint.Slot == "" {
			host = m
		}
	}
	if host != nil && a.Endpoint.URL == "" && cloud.SpecifiedEndpoint(a.Tenant) == "" {
		a.Endpoint.URL = endpointAt(host)
	}
	if m := endpointSuccessor(a.Snapshot); m != nil {
		a.Endpoint.URL = endpointAt(m)
	}
}

// bootstrapCandidate returns the machine that should bootstrap etcd. It returns nil if that machine is
// not ready, or if one has already been chosen: bootstrapping another would create a second cluster.
//
// Machines find etcd through the endpoint. A machine that hosts the endpoint must therefore be the
// first member, even if it boots last. Otherwise the first connected control-plane machine is chosen.
func bootstrapCandidate(s *cluster.Snapshot) *cloud.Machine {
	if s.Bootstrap.Slot != "" || s.Bootstrap.Done {
		return nil
	}
	candidates := cluster.Filter(s.ControlPlane(), s.Retained)
	switch hosts := cluster.Filter(candidates, s.AtEndpoint); {
	case len(hosts) > 0:
		candidates = hosts
	case s.Balanced() || endpointMayBeUnseen(s, candidates):
		return nil
	case s.EndpointHost() == "" && s.Endpoint.Slot != "":
		candidates = cluster.Filter(candidates, func(m *cloud.Machine) bool { return cluster.Slot(m) == s.Endpoint.Slot })
	}
	return cluster.Find(candidates, canBootstrap)
}

// endpointMayBeUnseen reports whether the endpoint in the spec could belong to a control-plane machine
// that is not bound yet, or whose addresses are not known yet. Otherwise an endpoint that leads to none
// of the machines is a load balancer.
func endpointMayBeUnseen(s *cluster.Snapshot, machines []*cloud.Machine) bool {
	endpoint := cloud.SpecifiedEndpoint(s.Tenant)
	if endpoint == "" || endpoint == s.Endpoint.Listening || len(s.EndpointAddresses()) == 0 {
		return false
	}
	unseen := func(m *cloud.Machine) bool { return m.Status.TalosVersion == "" || cloud.SettingsOf(m).Error != "" }
	return len(machines) < s.Desired(cloudv1.RoleControlPlane) || slices.ContainsFunc(machines, unseen)
}

func canBootstrap(m *cloud.Machine) bool {
	return m.Status.Connected && cluster.InstallProblem(m) == ""
}

// endpointAt returns the Kubernetes API URL that m has once it is configured, or "" if its address
// is invalid.
func endpointAt(m *cloud.Machine) string {
	host := cloud.ConfiguredHost(m)
	if host == "" {
		return ""
	}
	return cloud.EndpointAt(host)
}

// endpointSuccessor returns the machine that should take over the endpoint, or nil. A successor is
// needed when no retained machine has the derived endpoint, or when the user removes the endpoint
// from the spec. After bootstrap, only a machine that has joined the cluster qualifies. Before that,
// the machine that will bootstrap is preferred.
func endpointSuccessor(s *cluster.Snapshot) (best *cloud.Machine) {
	if cloud.SpecifiedEndpoint(s.Tenant) != "" || s.Balanced() {
		return nil
	}
	bootstrapChosen := s.Bootstrap.Slot != "" || s.Bootstrap.Done
	awaitsFirstEndpoint := s.Endpoint.URL == "" && (s.Endpoint.Slot != "" || !bootstrapChosen)
	if awaitsFirstEndpoint {
		return nil
	}
	retained := cluster.Filter(s.ControlPlane(), s.Retained)
	for _, m := range retained {
		switch {
		case endpointAt(m) == s.Endpoint.URL || (m.Status.ConfigDigest != "" && cloud.EndpointAt(cloud.HostOf(m)) == s.Endpoint.URL):
			return nil // m hosts the endpoint, or will once it is configured.
		case s.Bootstrap.Done && !s.InState(m): // It has not joined yet.
		case best == nil || (cluster.Disconnected(best) && !cluster.Disconnected(m)):
			best = m
		}
	}
	if s.Bootstrap.Done {
		return best
	}
	chosen := cluster.Find(retained, func(m *cloud.Machine) bool { return cluster.Slot(m) == s.Bootstrap.Slot })
	return cmp.Or(chosen, cluster.Find(retained, canBootstrap), best)
}

// endpointSlot returns the slot that will host the endpoint when providers create the entire
// control plane. It is chosen in advance because each machine's user data contains the endpoint.
func endpointSlot(s *cluster.Snapshot, provisioners map[string]provider.Provisioner) (slot string) {
	current := s.Group(cluster.SlotGroup(s.Endpoint.Slot))
	slotStillValid := current != nil && !current.Deleting()
	if cloud.SpecifiedEndpoint(s.Tenant) != "" || s.Endpoint.URL != "" || slotStillValid {
		return s.Endpoint.Slot
	}
	for _, g := range s.Groups {
		if g.Deleting() || cloud.GroupRole(g) != cloudv1.RoleControlPlane {
			continue
		}
		name := cluster.GroupName(g)
		if provisioners[name] == nil {
			return "" // An existing machine will host it.
		}
		if free := s.FreeSlots(g); slot == "" && len(free) > 0 && provisioners[name].Address(name, "") != "" {
			slot = free[0]
		}
	}
	return slot
}

// compareForRemoval orders machines that are otherwise equal for a scale-down: the highest slot
// first, and the machine at the endpoint last, because kubeconfigs and other machines depend on it.
func compareForRemoval(s *cluster.Snapshot, a, b *cloud.Machine) int {
	switch keepA, keepB := s.AtEndpoint(a), s.AtEndpoint(b); {
	case keepA == keepB:
		return cluster.CompareSlots(b, a)
	case keepA:
		return 1
	}
	return -1
}
