package allocate

import (
	"cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/provider"
)

// chooseEndpoint records the machine that bootstraps etcd and, unless the spec has one, the
// control-plane endpoint.
func (a *allocation) chooseEndpoint(provisioners map[string]provider.Provisioner) {
	rec := a.Record
	rec.EndpointSlot = endpointSlot(a.Snapshot, provisioners)
	host := a.At(rec.EndpointSlot)
	if m := bootstrapCandidate(a.Snapshot); m != nil {
		rec.Bootstrap = cluster.Slot(m)
		if rec.EndpointSlot == "" {
			host = m
		}
	}
	if host != nil && rec.Endpoint == "" && cloud.SpecifiedEndpoint(a.Tenant) == "" {
		rec.Endpoint = endpointAt(host)
	}
	if m := endpointSuccessor(a.Snapshot); m != nil {
		rec.Endpoint = endpointAt(m)
	}
}

// bootstrapCandidate returns the machine that should bootstrap etcd. It returns nil if that machine is
// not ready, or if one has already been chosen: bootstrapping another would create a second cluster.
//
// Machines find etcd through the endpoint. A machine that hosts the endpoint must therefore be the
// first member, even if it boots last. Otherwise the first connected control-plane machine is chosen.
func bootstrapCandidate(s *cluster.Snapshot) *cloud.Machine {
	if s.Record.Bootstrap != "" || s.Record.Bootstrapped {
		return nil
	}
	candidates := cluster.Filter(s.ControlPlane(), s.Retained)
	endpoint := cmp.Or(cloud.SpecifiedEndpoint(s.Tenant), s.Record.Endpoint)
	hosts := cluster.Filter(candidates, func(m *cloud.Machine) bool { return endpointAt(m) == endpoint })
	switch {
	case endpoint != "" && len(hosts) > 0:
		candidates = hosts
	case endpoint == "" && s.Record.EndpointSlot != "":
		candidates = cluster.Filter(candidates, func(m *cloud.Machine) bool { return cluster.Slot(m) == s.Record.EndpointSlot })
	}
	return cluster.Find(candidates, canBootstrap)
}

func canBootstrap(m *cloud.Machine) bool {
	return m.Status.Connected && cluster.InstallProblem(m) == ""
}

// endpointAt returns the Kubernetes API URL that m has once it is configured, or "" if its address
// is invalid.
func endpointAt(m *cloud.Machine) string {
	host := cmp.Or(cloud.StaticHost(cloud.SettingsOf(m).Entry), cloud.HostOf(m))
	if host == "" {
		return ""
	}
	return cloud.EndpointAt(host)
}

// endpointSuccessor returns the machine that takes over a derived endpoint whose machine is being
// removed, or one that was removed from the spec, or nil. After bootstrap, only a machine that has
// joined the cluster qualifies. Until then, the machine that will bootstrap is preferred.
func endpointSuccessor(s *cluster.Snapshot) (best *cloud.Machine) {
	undecided := s.Record.EndpointSlot != "" || s.Record.Bootstrap == "" && !s.Record.Bootstrapped
	if s.Record.Endpoint == "" && undecided || cloud.SpecifiedEndpoint(s.Tenant) != "" {
		return nil
	}
	retained := cluster.Filter(s.ControlPlane(), s.Retained)
	for _, m := range retained {
		switch {
		case endpointAt(m) == s.Record.Endpoint, m.Status.ConfigDigest != "" && cloud.EndpointAt(cloud.HostOf(m)) == s.Record.Endpoint:
			return nil
		case s.Record.Bootstrapped && !s.InState(m):
		case best == nil || cluster.Disconnected(best) && !cluster.Disconnected(m):
			best = m
		}
	}
	if s.Record.Bootstrapped {
		return best
	}
	chosen := cluster.Find(retained, func(m *cloud.Machine) bool { return cluster.Slot(m) == s.Record.Bootstrap })
	return cmp.Or(chosen, cluster.Find(retained, canBootstrap), best)
}

// endpointSlot returns the slot that will host the endpoint when providers create the entire
// control plane. It is chosen in advance because each machine's user data contains the endpoint.
func endpointSlot(s *cluster.Snapshot, provisioners map[string]provider.Provisioner) (slot string) {
	rec := s.Record
	current := s.Group(cluster.SlotGroup(rec.EndpointSlot))
	if cloud.SpecifiedEndpoint(s.Tenant) != "" || rec.Endpoint != "" || current != nil && !current.Deleting() {
		return rec.EndpointSlot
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
