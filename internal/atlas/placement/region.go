package placement

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// Region places VMs within one transaction. Loading it reads every host, so reuse one Region
// for all the VMs of a transaction.
type Region struct {
	reader store.Reader
	hosts  []Host // sorted by name
	groups map[string]map[string]Members
	origin *Region // the region that a trial was copied from, or nil
}

// Load reads the hosts. The result is valid as long as r is.
func Load(r store.Reader) (*Region, error) {
	stored, _, err := atlas.Hosts.List(r, store.Query{})
	if err != nil {
		return nil, err
	}
	region := &Region{reader: r, hosts: make([]Host, len(stored)), groups: map[string]map[string]Members{}}
	for i, h := range stored {
		region.hosts[i] = Host{
			Name: h.Name, Labels: h.Labels, Architecture: h.Status.Registration.Architecture, Unavailable: unavailable(h),
			Capacity: h.Status.Capacity, Allocated: h.Status.Allocated, Features: h.Status.Features,
		}
	}
	fences, err := r.List(store.Query{Kind: atlas.Fences.Kind.Name})
	if err != nil {
		return nil, fmt.Errorf("list fences: %w", err)
	}
	for _, fence := range fences.Objects {
		if i, found := region.find(fence.Name); found {
			region.hosts[i].Unavailable = "fenced"
		}
	}
	evidence, _, err := atlas.HostEvidence.List(r, store.Query{})
	if err != nil {
		return nil, err
	}
	for _, e := range evidence {
		if i, found := region.find(e.Name); found && e.Status.Open() {
			region.hosts[i].Unavailable = "awaiting the resolution of a difference"
		}
	}
	return region, nil
}

// Trial returns a copy of r whose placements do not affect r. The trials of one Region read each group only once.
func (r *Region) Trial() *Region {
	return &Region{reader: r.reader, hosts: slices.Clone(r.hosts), groups: map[string]map[string]Members{}, origin: r}
}

func unavailable(h *atlas.Host) string {
	switch {
	case h.Deleting():
		return "being deleted"
	case h.Spec.Drain:
		return "draining"
	case h.Spec.Unschedulable:
		return "cordoned"
	case !atlas.HostReady(h):
		return "not ready"
	}
	return ""
}

// Place reserves capacity for vm on the best host on which it has no reservation yet. If only is
// set, no other host is considered. The caller must store vm with [atlas.SaveVM] in the same
// transaction. Place returns a [*NoFitError] if there is no such host.
//
// It reserves the size in the spec, but no less memory or disk than vm holds now: a guest that moves
// live keeps the memory that it was started with, and a disk cannot shrink.
func (r *Region) Place(vm *atlas.VM, architecture, only string) (host string, err error) {
	return r.PlaceAvoiding(vm, architecture, only, Avoid{})
}

// PlaceAvoiding is like [Region.Place] for a VM that some hosts have failed to take.
func (r *Region) PlaceAvoiding(vm *atlas.VM, architecture, only string, avoid Avoid) (host string, err error) {
	p := vm.Spec.Placement
	req := Request{Resources: vm.Spec.Resources, Architecture: architecture, Exclusive: isExclusive(vm), Avoid: avoid}
	for _, held := range vm.Status.Reservations {
		req.Exclude = append(req.Exclude, held.Host)
		req.MemoryMiB = max(req.MemoryMiB, held.MemoryMiB)
		req.DiskMiB = max(req.DiskMiB, held.DiskMiB)
	}
	if p.HostSelector != "" {
		if req.Selector, err = labels.Parse(p.HostSelector); err != nil {
			return "", &NoFitError{"invalid spec.placement.hostSelector: " + err.Error()}
		}
	}
	if req.Group, err = r.group(p.Group); err != nil {
		return "", err
	}
	if req.Needs, err = needsOf(r.reader, vm); err != nil {
		return "", err
	}
	if req.Pool, err = atlas.LookupPool(r.reader, vm.Spec.StoragePool); err != nil {
		return "", err
	}
	volumeNames := atlas.Union(atlas.VolumeNames(&vm.Spec), vm.Status.Volumes)
	if req.Volumes, err = describeVolumes(r.reader, volumeNames); err != nil {
		return "", err
	}
	candidates := r.hosts
	if only != "" {
		i, found := r.find(only)
		if !found {
			return "", &NoFitError{fmt.Sprintf("host %q does not exist", only)}
		}
		candidates = r.hosts[i : i+1]
	}
	if host, err = Choose(req, candidates); err != nil {
		return "", err
	}
	atlas.Reserve(vm, host, req.Resources)
	vm.Status.Volumes = volumeNames
	vm.Status.SharedDisk = req.Pool.Shared
	i, _ := r.find(host)
	allocated := &r.hosts[i].Allocated
	allocated.Resources = allocated.Add(atlas.OnHost(req.Resources, req.Pool.Shared))
	allocated.DiskMiB += req.unreservedMiB(&r.hosts[i])
	allocated.VirtualMachines++
	if req.Group != nil {
		addMember(req.Group, host, vm)
	}
	return host, nil
}

// CheckReplacement returns a [*NoFitError] if no host could take req even after the deletion of old.
// The host must have the same architecture as that of old.
func (r *Region) CheckReplacement(old *atlas.VM, req Request) error {
	hosts := slices.Clone(r.hosts)
	for _, held := range old.Status.Reservations {
		if i, found := r.find(held.Host); found {
			req.Architecture = hosts[i].Architecture
			hosts[i].Allocated.MemoryMiB -= held.MemoryMiB
			hosts[i].Allocated.DiskMiB -= atlas.OnHost(held.Resources, old.Status.SharedDisk).DiskMiB
			hosts[i].Allocated.VirtualMachines--
		}
	}
	_, err := Choose(req, hosts)
	return err
}

func (r *Region) find(name string) (int, bool) {
	return slices.BinarySearchFunc(r.hosts, name, func(h Host, name string) int { return strings.Compare(h.Name, name) })
}

func isExclusive(vm *atlas.VM) bool {
	return vm.Spec.Placement.AntiAffinity == atlasv1.AntiAffinityRequired
}

func addMember(group map[string]Members, host string, vm *atlas.VM) {
	group[host] = Members{Count: group[host].Count + 1, Exclusive: group[host].Exclusive || isExclusive(vm)}
}

// group returns the members of a group by host, or nil if name is empty. A VM that is migrating
// counts on both of its hosts.
func (r *Region) group(name string) (map[string]Members, error) {
	if group, loaded := r.groups[name]; loaded || name == "" {
		return group, nil
	}
	if r.origin != nil {
		group, err := r.origin.group(name)
		if err != nil {
			return nil, err
		}
		r.groups[name] = maps.Clone(group)
		return r.groups[name], nil
	}
	vms, err := atlas.FindVMs(r.reader, atlas.BySpec, atlas.Reference("group", name))
	if err != nil {
		return nil, err
	}
	group := map[string]Members{}
	for _, vm := range vms {
		for _, held := range vm.Status.Reservations {
			addMember(group, held.Host, vm)
		}
	}
	r.groups[name] = group
	return group, nil
}

// Grow raises the reservation of vm on its host to the size in its spec, and reports whether that
// fits. It never lowers an amount, and changes nothing if it returns false. A cordoned host still
// lets its VMs grow. The caller must store vm with [atlas.SaveVM] in the same transaction.
func Grow(r store.Reader, vm *atlas.VM) (fits bool, err error) {
	held, placed := atlas.Reserved(vm, vm.Status.Host)
	want := held.Max(vm.Spec.Resources)
	if !placed || want == held {
		return placed, nil
	}
	host, err := atlas.Lookup(r, atlas.Hosts, vm.Status.Host)
	if host == nil {
		return false, err
	}
	capacity, allocated := host.Status.Capacity, host.Status.Allocated
	freeMemoryMiB := max(0, capacity.MemoryMiB-allocated.MemoryMiB)
	diskFits := vm.Status.SharedDisk || want.DiskMiB-held.DiskMiB <= atlas.FreeDiskMiB(host)
	if want.MemoryMiB-held.MemoryMiB > freeMemoryMiB || !diskFits {
		return false, nil
	}
	atlas.Reserve(vm, host.Name, want)
	return true, nil
}
