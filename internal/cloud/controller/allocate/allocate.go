// Package allocate decides which machine fills which slot of a tenant.
//
// Inputs: a snapshot, the unassigned machines and the provider modules.
//
// Outputs, all written in the caller's transaction: machines bound to slots, with their settings,
// install disk and image; each node group's status.leaving; the endpoint record; status.scheduling; and the
// MachinesMissing condition. It passes the surplus machines to [removal.Schedule], and the bootstrap
// machine to [join.SetBootstrapSlot]. [Run] does no network I/O. [Balancing] creates the endpoint of VMs.
package allocate

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/removal"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/kernel/store"
)

// Needed reports whether Run may have work to do, so that callers can avoid a write transaction.
func Needed(s *cluster.Snapshot, modules *provider.Registry, policies Policies) bool {
	if nextScheduling(s) != s.Tenant.Status.Scheduling {
		return true
	}
	provisioners := s.Provisioners(modules)
	for _, g := range s.Groups {
		providerFillsSlots := provisioners[cluster.GroupName(g)] != nil && s.AwaitsSettings(g, modules) == ""
		if !providerFillsSlots && len(s.FreeSlots(g)) > 0 {
			return true
		}
	}
	claims := claimsOf(s, modules)
	removalsChange := !slices.Equal(plannedRemovals(s, claims, time.Time{}), s.Removals.Entries) || len(changedChoices(s, claims)) > 0
	return removalsChange || machinesChange(s, policies) || endpointChanges(s, provisioners) || Starved(s)
}

// machinesChange reports whether Run would adopt a machine, or change its listing, settings or installation.
func machinesChange(s *cluster.Snapshot, policies Policies) bool {
	return len(unadopted(s)) > 0 ||
		len(changedListings(s)) > 0 ||
		len(policies.changedSettings(s)) > 0 ||
		slices.ContainsFunc(s.Machines, func(m *cloud.Machine) bool { return policies.nextInstall(s, m) != nil })
}

// endpointChanges reports whether Run would change the endpoint or choose the bootstrap machine.
func endpointChanges(s *cluster.Snapshot, provisioners map[string]provider.Provisioner) bool {
	return endpointSlot(s, provisioners) != s.Endpoint.Slot ||
		bootstrapCandidate(s) != nil ||
		endpointSuccessor(s) != nil ||
		s.Tenant.Status.ControlPlaneEndpoint != cmp.Or(cloud.SpecifiedEndpoint(s.Tenant), s.Endpoint.URL)
}

// Starved reports whether the last Run could not fill every slot.
func Starved(s *cluster.Snapshot) bool {
	return cluster.Condition(s.Tenant.Status.Conditions, cloudv1.ConditionMachinesMissing).Status == meta.ConditionTrue
}

// allocation is one call of Run. It owns its snapshot, and keeps it in step with its writes to tx.
type allocation struct {
	*cluster.Snapshot
	tx        store.Tx
	claims    map[string]provider.Claim
	policies  Policies
	occupied  []string
	pool      *pool // loaded on first use
	shortages []string
}

// Run allocates the named tenant's slots and returns the resulting snapshot. It leaves a deleted
// tenant unchanged. occupied names the machines that run a cluster, whatever their status says.
func Run(tx store.Tx, tenant string, modules *provider.Registry, policies Policies, occupied ...string) (*cluster.Snapshot, error) {
	s, err := cluster.Read(tx, tenant)
	if err != nil || s.Tenant.Deleting() {
		return s, err
	}
	a := &allocation{Snapshot: s, tx: tx, claims: claimsOf(s, modules), policies: policies, occupied: occupied}
	for _, step := range []func() error{a.adopt, a.scheduleRemovals, a.bindGroups, a.recordListings, a.resolveSettings, a.chooseInstalls} {
		if err := step(); err != nil {
			return nil, err
		}
	}
	for _, g := range s.Groups {
		if remedy := s.AwaitsSettings(g, modules); remedy != "" && len(s.FreeSlots(g)) > 0 {
			a.reportShortage(g, remedy)
		}
	}
	if err := a.updateEndpoint(s.Provisioners(modules)); err != nil {
		return nil, err
	}
	status := &s.Tenant.Status
	endpoint := cmp.Or(cloud.SpecifiedEndpoint(s.Tenant), s.Endpoint.URL)
	if endpoint != status.ControlPlaneEndpoint && (s.Bootstrap.Done || len(s.Apply.Slots) > 0) {
		// Keep the first endpoint as the issuer, so that existing service account tokens stay valid.
		status.ServiceAccountIssuer = cmp.Or(status.ServiceAccountIssuer, status.ControlPlaneEndpoint)
	}
	status.ControlPlaneEndpoint = endpoint
	status.Scheduling = nextScheduling(s)
	status.Conditions = cluster.WithConditions(status.Conditions, time.Now(),
		cluster.Abnormal(cloudv1.ConditionMachinesMissing, "InsufficientMachines", strings.Join(a.shortages, "; "), "AllBound"))
	return s, cloud.Tenants.Update(tx, s.Tenant)
}

// claimsOf returns the machine requirements of each node group with a valid provider config.
func claimsOf(s *cluster.Snapshot, modules *provider.Registry) map[string]provider.Claim {
	out := map[string]provider.Claim{}
	for _, g := range s.Groups {
		if module, ok := modules.Get(g.Spec.ProviderClass); ok {
			if claim, err := module.Claim(g.Spec.ProviderConfig); err == nil {
				out[cluster.GroupName(g)] = claim
			}
		}
	}
	return out
}

func (a *allocation) scheduleRemovals() error {
	if err := recordChoices(a.tx, a.Snapshot, a.claims); err != nil {
		return err
	}
	return removal.Schedule(a.tx, a.Snapshot, plannedRemovals(a.Snapshot, a.claims, time.Now()))
}

func (a *allocation) reportShortage(g *cloud.NodeGroup, cause string) {
	have := g.Spec.Count - len(a.FreeSlots(g))
	a.shortages = append(a.shortages, fmt.Sprintf("node group %q has %d of %d machines: %s", cluster.GroupName(g), have, g.Spec.Count, cause))
}
