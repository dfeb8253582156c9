package check

import (
	"fmt"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
)

// pair is a guest under test, and the guest of the next host in the ring. peer is nil if there is no other.
type pair struct{ guest, peer *guest }

// ring pairs each guest with the next one. It returns at most three rounds, within each of which no guest
// is in two pairs. Otherwise a guest could be migrating while it measures the migration of another.
func ring(guests []*guest) [][]pair {
	n := len(guests)
	if n == 1 {
		return [][]pair{{{guest: guests[0]}}}
	}
	rounds := make([][]pair, 3)
	for i, g := range guests {
		round := i % 2
		if i == n-1 && round == 0 {
			round = 2 // its peer is the first guest, which is busy in round 0
		}
		rounds[round] = append(rounds[round], pair{g, guests[(i+1)%n]})
	}
	return slices.DeleteFunc(rounds, func(round []pair) bool { return len(round) == 0 })
}

// admits returns a [skipError] if h is closed to new VMs or lacks room for need, and another error if it
// is not ready.
func admits(h *atlasv1.Host, need atlasv1.Allocation) error {
	name, capacity, allocated := h.Metadata.Name, h.Status.Capacity, h.Status.Allocated
	switch ready := meta.FindCondition(h.Status.Conditions, meta.ConditionReady); {
	case h.Spec.Unschedulable || h.Spec.Drain:
		return skipf("host %s is cordoned", name)
	case ready == nil:
		return fmt.Errorf("host %s is not ready", name)
	case ready.Status != meta.ConditionTrue:
		return fmt.Errorf("host %s is not ready: %s: %s", name, ready.Reason, ready.Message)
	case need.MemoryMiB > max(0, capacity.MemoryMiB-allocated.MemoryMiB):
		return skipf("host %s lacks %d MiB of free memory", name, need.MemoryMiB)
	case need.DiskMiB > max(0, capacity.DiskMiB-allocated.DiskMiB):
		return skipf("host %s lacks %d MiB of free disk space", name, need.DiskMiB)
	case need.VirtualMachines > max(0, capacity.VirtualMachines-allocated.VirtualMachines):
		return skipf("host %s has reached its limit of VMs", name)
	}
	return nil
}
