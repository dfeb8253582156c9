package allocate

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/google/uuid"
	"k8s.io/apimachinery/pkg/labels"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/kernel/store"
)

// bindGroups fills free slots with existing machines, control plane first.
func (a *allocation) bindGroups() error {
	groups := slices.Clone(a.Groups)
	slices.SortStableFunc(groups, func(a, b *cloud.NodeGroup) int {
		return cmp.Compare(cloud.GroupRole(a), cloud.GroupRole(b)) // "controlplane" < "worker"
	})
	for _, g := range groups {
		claim, ok := a.claims[cluster.GroupName(g)]
		// A claim has a fingerprint if the provider creates the machines. adopt binds those.
		if !ok || claim.Fingerprint != "" || len(a.FreeSlots(g)) == 0 {
			continue
		}
		bind := a.bindFromPool
		if len(claim.Addresses) > 0 {
			bind = a.bindByAddress
		}
		if err := bind(g, claim); err != nil {
			return err
		}
	}
	slices.SortFunc(a.Machines, cluster.CompareSlots)
	return nil
}

func (a *allocation) bindFromPool(g *cloud.NodeGroup, claim provider.Claim) error {
	if a.pool == nil {
		all, _, err := cloud.Machines.List(a.tx, store.Query{})
		if err != nil {
			return err
		}
		a.pool = newPool(all)
		a.pool.skipOccupied(a.occupied)
	}
	a.pool.prefer(g, a.Snapshot)
	for _, slot := range a.FreeSlots(g) {
		m := a.pool.take(claim)
		if m == nil {
			a.reportShortage(g, a.pool.remedy(claim))
			return nil
		}
		if err := a.bind(g, m, slot); err != nil {
			return err
		}
	}
	return nil
}

func (a *allocation) bindByAddress(g *cloud.NodeGroup, claim provider.Claim) error {
	var problems []string
	free := a.FreeSlots(g)
	addresses := unboundAddresses(a.Snapshot, cluster.GroupName(g), claim)
	for i, slot := range free[:min(len(free), len(addresses))] {
		m, problem, err := a.machineAt(addresses[i], a.derivedName(slot, addresses[i]), cluster.OriginConfig)
		if err != nil {
			return err
		}
		if problem == "" && slices.Contains(a.occupied, m.Name) {
			problem = occupiedProblem(m)
		}
		if problem == "" {
			if problem, err = a.duplicateProblem(m); err != nil {
				return err
			}
		}
		if problem != "" {
			problems = append(problems, problem)
		} else if err := a.bind(g, m, slot); err != nil {
			return err
		}
	}
	if len(a.FreeSlots(g)) > 0 {
		a.reportShortage(g, strings.Join(problems, "; "))
	}
	return nil
}

// duplicateProblem returns why m may be another registration of an assigned machine, or "".
func (a *allocation) duplicateProblem(m *cloud.Machine) (string, error) {
	if m.Status.Hardware.Identity().IsZero() {
		return "", nil // Its first probe checks that.
	}
	all, _, err := cloud.Machines.List(a.tx, store.Query{})
	if err != nil {
		return "", fmt.Errorf("list the machines: %w", err)
	}
	if problem := duplicateOf(m, cluster.Filter(all, cloud.Assigned)); problem != "" {
		return fmt.Sprintf("%s %s", cloud.DisplayName(m), problem), nil
	}
	return "", nil
}

// unboundAddresses returns the addresses in claim that no retained machine of the group has.
func unboundAddresses(s *cluster.Snapshot, group string, claim provider.Claim) []string {
	listed := cloud.MatchCurrentAddresses(cluster.Filter(s.Members(group), s.Retained), claim.Addresses)
	return cluster.Filter(claim.Addresses, func(address string) bool { return listed[address] == nil })
}

// changedListings returns, by machine name, the listed addresses that differ from the stored ones.
func changedListings(s *cluster.Snapshot) map[string]string {
	changed := map[string]string{}
	for _, g := range s.Groups {
		members := cluster.Filter(s.Members(cluster.GroupName(g)), s.Retained)
		for address, m := range cloud.MatchAddresses(members, cloud.ListedAddresses(g)) {
			// An object that was never observed may turn out to be the new address of another machine.
			observed := m.Status.TalosVersion != ""
			if observed && m.Status.ListedAddress != address {
				changed[m.Name] = address
			}
		}
	}
	return changed
}

// recordListings stores the address by which each machine is listed, so that it keeps referring to it.
func (a *allocation) recordListings() error {
	for name, address := range changedListings(a.Snapshot) {
		m := a.Machine(name)
		m.Status.ListedAddress = address
		if err := cloud.Machines.Update(a.tx, m); err != nil {
			return fmt.Errorf("record the listed address of machine %s: %w", name, err)
		}
	}
	return nil
}

// derivedName returns a stable name for a machine object that the controller creates.
func (a *allocation) derivedName(slot, id string) string {
	return uuid.NewSHA1(uuid.NameSpaceOID, []byte(a.Tenant.UID+"/"+slot+"/"+id)).String()
}

// machineAt returns the unassigned machine at an address, registering it under name if necessary.
// If the machine is unavailable, problem says why.
func (a *allocation) machineAt(text, name, origin string) (m *cloud.Machine, problem string, err error) {
	address, err := cloudv1.ParseMachineAddress(text)
	if err != nil {
		return nil, fmt.Sprintf("address %q: %v", text, err), nil
	}
	owner, err := a.tx.Claimed(cloud.ClaimMachineAddress, address.String())
	if errors.Is(err, store.ErrNotFound) {
		m = &cloud.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: text}}
		m.Name = name
		m.Annotations = map[string]string{cluster.AnnotationOrigin: origin}
		m.Finalizers = []string{cloudv1.FinalizerTeardown}
		if err := a.tx.Claim(cloud.ClaimMachineAddress, address.String(), m.Name); err != nil {
			return nil, "", err
		}
		return m, "", cloud.Machines.Create(a.tx, m)
	}
	if err != nil {
		return nil, "", err
	}
	switch m, err = cloud.Machines.Get(a.tx, owner); {
	case err != nil:
		return nil, "", err
	case m.Labels[cloudv1.LabelTenant] == a.Tenant.Name:
		return nil, fmt.Sprintf("the machine at %s is still leaving node group %q", text, m.Labels[cloudv1.LabelNodeGroup]), nil
	case cloud.Assigned(m):
		return nil, fmt.Sprintf("the machine at %s belongs to tenant %q", text, m.Labels[cloudv1.LabelTenant]), nil
	case m.Deleting():
		return nil, fmt.Sprintf("the machine at %s is being deleted", text), nil
	}
	return m, "", nil
}

func (a *allocation) bind(g *cloud.NodeGroup, m *cloud.Machine, slot string) error {
	group := cluster.GroupName(g)
	m.Labels = labels.Merge(m.Labels, labels.Set{
		cloudv1.LabelTenant:    a.Tenant.Name,
		cloudv1.LabelNodeGroup: group,
		cloudv1.LabelRole:      string(cloud.GroupRole(g)),
		cloudv1.LabelProvider:  g.Spec.ProviderClass,
	})
	m.Annotations = labels.Merge(m.Annotations, labels.Set{cloudv1.AnnotationSlot: strings.TrimPrefix(slot, group+"-")})
	if !slices.Contains(m.Finalizers, cloudv1.FinalizerTeardown) {
		m.Finalizers = append(m.Finalizers, cloudv1.FinalizerTeardown)
	}
	m.Spec.FormerAddresses = nil
	a.Machines = append(a.Machines, m)
	return cloud.Machines.Update(a.tx, m)
}

// unadopted returns the provider instances that have no machine object with their address.
func unadopted(s *cluster.Snapshot) []apply.ProvisionedMachine {
	return cluster.Filter(s.Apply.Provisioned, func(instance apply.ProvisionedMachine) bool {
		m := s.At(instance.Slot)
		if m == nil && s.Removals.Has(instance.Slot) {
			return false
		}
		return !instance.Tainted && instance.Address != "" && (m == nil || !cloud.HasAddress(m, instance.Address))
	})
}

// adopt creates or updates the machine objects of the instances that providers created.
func (a *allocation) adopt() error {
	for _, instance := range unadopted(a.Snapshot) {
		if g := a.Group(cluster.SlotGroup(instance.Slot)); g != nil {
			if err := a.adoptInstance(g, instance); err != nil {
				return err
			}
		}
	}
	return nil
}

func (a *allocation) adoptInstance(g *cloud.NodeGroup, instance apply.ProvisionedMachine) error {
	if m := a.At(instance.Slot); m != nil {
		// The instance was recreated.
		if err := cloud.MoveAddressClaim(a.tx, m.Name, m.Spec.ManagementAddress, instance.Address); err != nil {
			return err
		}
		m.Spec.ManagementAddress = instance.Address
		return cloud.Machines.Update(a.tx, m)
	}
	// Prefer the provider's ID as the name, if it is an unused UUID.
	name := a.derivedName(instance.Slot, instance.ID)
	if id, err := uuid.Parse(instance.ID); err == nil {
		if _, err := cloud.Machines.Get(a.tx, id.String()); err != nil {
			name = id.String()
		}
	}
	m, problem, err := a.machineAt(instance.Address, name, cluster.OriginProvider)
	if err != nil {
		return err
	}
	if problem != "" {
		a.reportShortage(g, instance.Slot+" was created, but "+problem)
		return nil
	}
	m.Annotations = labels.Merge(m.Annotations, labels.Set{cluster.AnnotationOrigin: cluster.OriginProvider})
	if len(a.FreeSlots(g)) == 0 {
		// The count was lowered while the instance was being created, so no preview has named another
		// machine in its place.
		g.Status.Leaving = append(g.Status.Leaving, m.Name)
		if err := cloud.NodeGroups.Update(a.tx, g); err != nil {
			return fmt.Errorf("record that %s leaves its node group: %w", instance.Slot, err)
		}
	}
	return a.bind(g, m, instance.Slot)
}
