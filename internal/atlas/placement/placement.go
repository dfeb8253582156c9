// Package placement chooses the host of a VM.
//
// It counts capacity as metald does: a VM holds its memory, its disk's full size and one slot
// whether or not it runs, and CPU is oversubscribed. metald subtracts its own reserves from the
// capacity that it reports. A disk in a shared storage pool takes no space on a host.
package placement

import (
	"cmp"
	"fmt"
	"slices"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
)

// Host is a candidate for a VM.
type Host struct {
	Name         string
	Labels       labels.Set
	Architecture string
	Features     atlasv1.HostFeatures
	// Unavailable, if set, is why the host accepts no VMs, such as "cordoned".
	Unavailable         string
	Capacity, Allocated atlasv1.Allocation
}

// Request describes a VM that needs a host.
type Request struct {
	atlasv1.Resources
	// Architecture and Selector are optional.
	Architecture string
	Selector     labels.Selector
	// Exclude lists the hosts that already have the VM.
	Exclude []string
	Avoid
	// Group holds the other members of the VM's group, keyed by host.
	Group map[string]Members
	// Exclusive forbids sharing a host with a member of the group.
	Exclusive bool
	// Pool is that of the boot disk. The zero value is a local pool of all hosts.
	Pool atlas.Pool
	// Volumes need space in addition to DiskMiB.
	Volumes []Volume
	Needs   Needs
}

// Avoid describes the hosts that have failed to take a VM, or would.
type Avoid struct {
	// RuledOut lists the hosts that must not be chosen.
	RuledOut []string
	// Incompatible lists the hosts that cannot read the VM's saved record.
	Incompatible []string
	// Failures counts earlier failures by host.
	Failures map[string]int
}

// Members describes the VMs of one group on one host.
type Members struct {
	Count int
	// Exclusive is set if any of them must not share its host with another member.
	Exclusive bool
}

// NoFitError explains why no host can take a VM. It omits amounts that change with every placement,
// so that it can be stored in a condition.
type NoFitError struct{ message string }

func (e *NoFitError) Error() string { return e.message }

// Choose returns the best host for vm, or a [*NoFitError]. It prefers the fewest failures, then the
// fewest members of the group, then the most of its volumes in place, then the lowest share of CPU
// allocated once vm is added, then the most free memory.
// The result does not depend on the order of hosts.
func Choose(vm Request, hosts []Host) (string, error) {
	for _, pool := range vm.pools() {
		if unusable := pool.Unusable(); unusable != "" {
			return "", &NoFitError{unusable}
		}
	}
	var best *Host
	for i := range hosts {
		if h := &hosts[i]; vm.obstacle(h) == "" && (best == nil || vm.prefers(h, best)) {
			best = h
		}
	}
	if best == nil {
		return "", vm.explain(hosts)
	}
	return best.Name, nil
}

// obstacle returns why h cannot take the VM, or "". Reasons that rarely change come first.
func (vm *Request) obstacle(h *Host) string {
	outsidePool := poolObstacle(vm.pools(), h)
	switch members := vm.Group[h.Name]; {
	case slices.Contains(vm.Exclude, h.Name):
		return "already has the VM"
	case slices.Contains(vm.RuledOut, h.Name):
		return "has failed to take the VM"
	case slices.Contains(vm.Incompatible, h.Name):
		return "runs an incompatible version of metald"
	case vm.Selector != nil && !vm.Selector.Matches(h.Labels):
		return "does not match spec.placement.hostSelector"
	case outsidePool != "":
		return outsidePool
	case vm.Architecture != "" && vm.Architecture != h.Architecture:
		return "not the image's architecture"
	case h.Unavailable != "":
		return h.Unavailable
	case vm.Needs.Unmet(h.Features) != "":
		return vm.Needs.Unmet(h.Features)
	case members.Count > 0 && (vm.Exclusive || members.Exclusive):
		return "has a VM of the same group, and anti-affinity is required"
	case vm.MemoryMiB > h.freeMemoryMiB():
		return "insufficient memory"
	case !h.hasDisk(vm.bootDiskMiB() + vm.unreservedMiB(h)):
		return "insufficient disk space"
	case h.Allocated.VirtualMachines >= h.Capacity.VirtualMachines:
		return "VM limit reached"
	}
	return ""
}

func (h *Host) freeMemoryMiB() int64 { return h.Capacity.MemoryMiB - h.Allocated.MemoryMiB }

func (h *Host) freeDiskMiB() int64 { return h.Capacity.DiskMiB - h.Allocated.DiskMiB }

func (h *Host) hasDisk(mib int64) bool { return mib <= max(0, h.freeDiskMiB()) }

// prefers reports whether a ranks before b.
func (vm *Request) prefers(a, b *Host) bool {
	order := cmp.Or(
		cmp.Compare(vm.Failures[a.Name], vm.Failures[b.Name]),
		cmp.Compare(vm.Group[a.Name].Count, vm.Group[b.Name].Count),
		cmp.Compare(vm.presentMiB(b), vm.presentMiB(a)),
		cmp.Compare(vm.load(a), vm.load(b)),
		cmp.Compare(b.freeMemoryMiB(), a.freeMemoryMiB()),
	)
	if order != 0 {
		return order < 0
	}
	return a.Name < b.Name
}

func (vm *Request) load(h *Host) float64 {
	return float64(h.Allocated.CPUMillicores+vm.CPUMillicores) / float64(max(h.Capacity.CPUMillicores, 1))
}

func (vm *Request) explain(hosts []Host) *NoFitError {
	if len(hosts) == 0 {
		return &NoFitError{"the region has no hosts; add one with metald join"}
	}
	byObstacle := map[string][]string{}
	for i := range hosts {
		obstacle := vm.obstacle(&hosts[i])
		byObstacle[obstacle] = append(byObstacle[obstacle], hosts[i].Name)
	}
	diskMiB := vm.bootDiskMiB()
	for _, v := range vm.Volumes {
		diskMiB += v.SizeMiB
	}
	size := atlas.FormatMiB(vm.MemoryMiB) + " of memory"
	if diskMiB > 0 {
		size += " and " + atlas.FormatMiB(diskMiB) + " of disk"
	}
	return &NoFitError{fmt.Sprintf("no host can take a VM with %s (%s)", size, atlas.DescribeObstacles(byObstacle))}
}
