package server

import (
	"fmt"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// tenantRegion implements [cluster.Region] with Atlas.
type tenantRegion struct{}

// abandonedBy returns the [atlasv1.LabelOwner] of the VMs that t has abandoned.
func abandonedBy(t *cloud.Tenant) string { return "abandoned-" + t.UID }

func (tenantRegion) Sources() []reconcile.Source {
	endpoints := labels.Set{cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}.AsSelector()
	return []reconcile.Source{
		{Query: store.Query{Kind: atlas.VMs.Kind.Name}, Keys: cluster.TenantKey},
		{Query: store.Query{Kind: atlas.LoadBalancers.Kind.Name, Selector: endpoints}, Keys: cluster.TenantKey},
	}
}

func (tenantRegion) VMs(r store.Reader, t *cloud.Tenant) (cluster.VMs, error) {
	selector, err := labels.Parse(fmt.Sprintf("%s in (%s, %s)", atlasv1.LabelOwner, t.UID, abandonedBy(t)))
	if err != nil {
		return nil, fmt.Errorf("select the VMs of tenant %s: %w", t.Name, err)
	}
	stored, _, err := atlas.VMs.List(r, store.Query{Selector: selector})
	if err != nil {
		return nil, fmt.Errorf("list the VMs of tenant %s: %w", t.Name, err)
	}
	var list cluster.VMs
	for _, vm := range stored {
		host, err := atlas.Lookup(r, atlas.Hosts, vm.Status.Host)
		if err != nil {
			return nil, fmt.Errorf("read the host of VM %s: %w", vm.Name, err)
		}
		difference, err := differences.Lookup(r, meta.ObjectReference{Kind: "VirtualMachine", Name: vm.Name})
		if err != nil {
			return nil, fmt.Errorf("read the difference of VM %s: %w", vm.Name, err)
		}
		changed := difference != nil && difference.Status.Type == meta.DifferenceChanged
		list = append(list, &cluster.VM{
			Name: vm.Name, Host: vm.Status.Host, Address: vm.Status.PublicIPv4.String(),
			Unobserved:  vm.Status.State == atlasv1.StateUnknown,
			Abandoned:   vm.Labels[atlasv1.LabelOwner] != t.UID,
			HostDown:    host == nil || !atlas.HostResponds(host),
			Restarts:    vm.Spec.Restarts,
			Maintenance: maintenanceOf(vm, host, changed),
		})
	}
	return list, nil
}

// maintenanceOf returns [cluster.VM.Maintenance]. host is nil if it was removed. changed is true if the host has
// a newer spec than the database.
func maintenanceOf(vm *atlas.VM, host *atlas.Host, changed bool) string {
	switch {
	case vm.Spec.Power == atlasv1.PowerStopped || vm.Status.State == atlasv1.StateStopped:
		return fmt.Sprintf(`its VM is stopped; start it with "freehold start vm %s"`, vm.Name)
	case vm.Spec.Power == atlasv1.PowerPaused || vm.Status.State == atlasv1.StatePaused:
		return "its VM is paused"
	case vm.Status.Migration != "":
		return "its VM is being moved by migration " + vm.Status.Migration
	case changed:
		return "its VM is newer than the server's database"
	case host != nil && hostIsCordoned(host) && !atlas.HostResponds(host):
		return fmt.Sprintf("its host %s is cordoned, and may be down for maintenance", host.Name)
	}
	return ""
}

func hostIsCordoned(host *atlas.Host) bool { return host.Spec.Unschedulable || host.Spec.Drain }

func (tenantRegion) CountHosts(r store.Reader) (cluster.HostCount, error) {
	var count cluster.HostCount
	list, _, err := atlas.Hosts.List(r, store.Query{})
	if err != nil {
		return count, fmt.Errorf("list the hosts: %w", err)
	}
	for _, host := range list {
		if hostIsCordoned(host) {
			continue
		}
		count.Total++
		if !atlas.HostResponds(host) {
			count.Down++
		}
	}
	return count, nil
}

func (tenantRegion) CheckRoom(r store.Reader, replacement cluster.Replacement) error {
	old, err := atlas.VMs.Get(r, replacement.OldVM)
	if err != nil {
		return fmt.Errorf("read VM %s: %w", replacement.OldVM, err)
	}
	if err := checkImageReady(r, replacement.Image); err != nil {
		return err
	}
	selector, err := labels.Parse(replacement.HostSelector)
	if err != nil {
		return fmt.Errorf("parse the host selector: %w", err)
	}
	region, err := placement.Load(r)
	if err != nil {
		return fmt.Errorf("read the hosts: %w", err)
	}
	pool, err := atlas.LookupPool(r, replacement.StoragePool)
	if err != nil {
		return err
	}
	if err := region.CheckReplacement(old, placement.Request{Resources: replacement.Resources, Selector: selector, Pool: pool}); err != nil {
		return fmt.Errorf("place the replacement: %w", err)
	}
	return addresses.CheckReplacement(r, old, replacement.AddressPool)
}

// checkImageReady accepts an empty name, because the catalog's image is imported on demand.
func checkImageReady(r store.Reader, name string) error {
	if name == "" {
		return nil
	}
	image, err := atlas.Lookup(r, atlas.Images, name)
	if err != nil {
		return fmt.Errorf("read image %s: %w", name, err)
	}
	if image == nil || image.Deleting() || !atlas.IsTrue(image.Status.Readiness, meta.ConditionReady) {
		return fmt.Errorf("image %q is missing or not ready", name)
	}
	return nil
}

func (tenantRegion) Abandon(tx store.Tx, t *cloud.Tenant, name string) error {
	vm, err := atlas.VMs.Get(tx, name)
	if err != nil {
		return fmt.Errorf("read the VM: %w", err)
	}
	reserved, err := atlas.Lookup(tx, atlas.ReservedAddresses, vm.Spec.Network.ReservedAddress)
	if err != nil {
		return fmt.Errorf("read its address: %w", err)
	}
	if reserved != nil && reserved.Labels[atlasv1.LabelOwner] == t.UID && reserved.Spec.Address == vm.Status.PublicIPv4 {
		if err := addresses.Unreserve(tx, reserved, vm); err != nil {
			return fmt.Errorf("end the reservation of its address: %w", err)
		}
	}
	// The tenant's label stays, because it keeps the user data redacted. With a role, a stuck migration
	// of the VM would hold up the control plane.
	vm.Labels[atlasv1.LabelOwner] = abandonedBy(t)
	delete(vm.Labels, cloudv1.LabelRole)
	if err := atlas.VMs.Update(tx, vm); err != nil {
		return fmt.Errorf("change its owner: %w", err)
	}
	if _, err := tx.Delete(atlas.VMs.Kind.Name, name, 0); err != nil {
		return fmt.Errorf("delete the VM: %w", err)
	}
	return nil
}
