package allocate

import (
	"cmp"
	"fmt"
	"slices"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/sets"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/provider"
)

// pool holds the unassigned machines that can be bound.
type pool struct {
	machines []*cloud.Machine // those in maintenance mode first, then those not probed yet
	skipped  []string         // why the others are unavailable
}

func newPool(all []*cloud.Machine) *pool {
	p := &pool{}
	var unprobed []*cloud.Machine
	for i, m := range all {
		if cloud.Assigned(m) {
			continue
		}
		switch problem := unavailable(all, i); {
		case problem != "":
			p.skipped = append(p.skipped, fmt.Sprintf("%s %s", cloud.DisplayName(m), problem))
		case m.Status.Connected:
			p.machines = append(p.machines, m)
		default:
			unprobed = append(unprobed, m)
		}
	}
	p.machines = append(p.machines, unprobed...)
	return p
}

// skipOccupied takes the named machines out of the pool.
func (p *pool) skipOccupied(names []string) {
	var free []*cloud.Machine
	for _, m := range p.machines {
		if slices.Contains(names, m.Name) {
			p.skipped = append(p.skipped, occupiedProblem(m))
		} else {
			free = append(free, m)
		}
	}
	p.machines = free
}

func occupiedProblem(m *cloud.Machine) string {
	return fmt.Sprintf("%s already runs a cluster", cloud.DisplayName(m))
}

// unavailable returns why all[i] cannot be bound, or "".
func unavailable(all []*cloud.Machine, i int) string {
	switch s := all[i].Status; {
	case all[i].Deleting():
		return "is being deleted"
	case s.Connected && !s.Maintenance:
		return "is not in maintenance mode"
	case !s.Connected && (s.DisconnectedAt != nil || s.LastError != "" || s.Stage != ""):
		return "cannot be used: " + cmp.Or(s.LastError, "unreachable")
	}
	// If a machine is registered twice, use the registration that is assigned, or else the first one.
	return cmp.Or(duplicateOf(all[i], cluster.Filter(all, cloud.Assigned)), duplicateOf(all[i], all[:i]))
}

// duplicateOf describes which of the others may be the same machine as m, or returns "". If one machine
// filled two slots, removing either would wipe the other.
func duplicateOf(m *cloud.Machine, others []*cloud.Machine) string {
	identity := m.Status.Hardware.Identity()
	for _, other := range others {
		mayHaveMoved := cloud.Assigned(other) && !other.Status.Connected
		switch {
		case sameHardware(&other.Status, &m.Status):
			return fmt.Sprintf("is the same machine as %s", cloud.DisplayName(other))
		case mayHaveMoved && cloud.HasHardware(other, identity):
			return fmt.Sprintf("has the hardware of %s, which is assigned but does not respond at %s; correct its address, or delete it",
				cloud.DisplayName(other), other.Spec.ManagementAddress)
		}
	}
	return ""
}

// sameHardware reports whether one machine was registered under two of its addresses. Clones can
// share all hardware identifiers, so the addresses must match too.
func sameHardware(a, b *cloudv1.MachineStatus) bool {
	if !a.Connected || !b.Connected {
		return false
	}
	if id := a.Hardware.Identity(); id.IsZero() || !id.Matches(b.Hardware.Identity()) {
		return false
	}
	return len(a.Network.Addresses) > 0 && sets.New(a.Network.Addresses...).Equal(sets.New(b.Network.Addresses...))
}

// prefer reorders the pool for g. Machines that match an entry of g's spec.machines move to the front,
// and those that match only an entry of another group move to the back. The machine at the endpoint
// is kept for the control plane in the same way.
func (p *pool) prefer(g *cloud.NodeGroup, s *cluster.Snapshot) {
	rank := map[*cloud.Machine]int{}
	for _, m := range p.machines {
		lists := func(g *cloud.NodeGroup) bool {
			return slices.ContainsFunc(g.Spec.Machines, func(e cloudv1.MachineSettings) bool { return cloud.Matches(e, m) })
		}
		switch {
		case lists(g):
			rank[m] = -3
		case slices.ContainsFunc(s.Groups, lists):
			rank[m] = 1
		case s.AtEndpoint(m) && cloud.GroupRole(g) == cloudv1.RoleControlPlane:
			rank[m] = -2
		case s.AtEndpoint(m):
			rank[m] = 1
		case cloud.HasOwnPatch(s.Patches, m):
			rank[m] = -1
		}
	}
	slices.SortStableFunc(p.machines, func(a, b *cloud.Machine) int { return cmp.Compare(rank[a], rank[b]) })
}

// take removes and returns the first machine that matches claim, or nil.
func (p *pool) take(claim provider.Claim) *cloud.Machine {
	for i, m := range p.machines {
		if claim.Selector == nil || claim.Selector.Matches(labels.Set(m.Labels)) {
			p.machines = slices.Delete(p.machines, i, i+1)
			return m
		}
	}
	return nil
}

// remedy tells the operator what to do when no machine matches claim.
func (p *pool) remedy(claim provider.Claim) string {
	text := "register more machines, or lower the count"
	if claim.Selector != nil && !claim.Selector.Empty() {
		text = fmt.Sprintf("register more machines that match %q, or lower the count", claim.Selector)
	}
	if len(p.skipped) > 0 {
		text += "; skipped: " + cluster.Summarize(p.skipped)
	}
	return text
}
