package vm

import (
	"fmt"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
)

// reservation returns the capacity that an admitted VM holds. After a memory decrease, a running
// process keeps the larger amount until it exits.
func reservation(r *Record) metalv1.Capacity {
	memory := r.Spec.MemoryMiB
	if p := r.Status.Checkpoint.Process; p != nil {
		memory = max(memory, p.MemoryMiB)
	}
	if l := r.Spec.Lock; l != nil && l.Process != nil {
		memory = max(memory, l.Process.MemoryMiB)
	}
	return metalv1.Capacity{
		CPUMillicores: int64(r.Spec.CPUMillicores), MemoryMiB: int64(memory), StorageMiB: r.Spec.LocalDiskMiB(), VirtualMachineCount: 1,
	}
}

// Reserved returns the capacity held by all admitted VMs other than the one named except.
func Reserved(records []*Record, except string) metalv1.Capacity {
	var sum metalv1.Capacity
	for _, r := range records {
		if r.Name == except || !r.Status.Checkpoint.Admitted {
			continue
		}
		c := reservation(r)
		sum.CPUMillicores += c.CPUMillicores
		sum.MemoryMiB += c.MemoryMiB
		sum.StorageMiB += c.StorageMiB
		sum.VirtualMachineCount++
	}
	return sum
}

// Admit returns ErrInsufficientCapacity unless r fits on the host alongside the admitted VMs. CPU
// is oversubscribed and is not checked.
func Admit(tx store.Reader, total metalv1.Capacity, r *Record) error {
	records, _, err := Records.List(tx, store.Query{Kind: Records.Kind.Name})
	if err != nil {
		return fmt.Errorf("list VMs: %w", err)
	}
	reserved := Reserved(records, r.Name)
	want := reservation(r)
	if reserved.VirtualMachineCount >= total.VirtualMachineCount {
		return insufficient("VM slots", 1, total.VirtualMachineCount-reserved.VirtualMachineCount, "")
	}
	if err := fits("memory", want.MemoryMiB, total.MemoryMiB-reserved.MemoryMiB); err != nil {
		return err
	}
	return fits("storage", want.StorageMiB, total.StorageMiB-reserved.StorageMiB)
}

// checkResize returns ErrInsufficientCapacity if an increase from before to after does not fit.
func checkResize(tx store.Reader, total metalv1.Capacity, before, after *Record) error {
	records, _, err := Records.List(tx, store.Query{Kind: Records.Kind.Name})
	if err != nil {
		return fmt.Errorf("list VMs: %w", err)
	}
	reserved := Reserved(records, before.Name)
	old := reservation(before)
	want := reservation(after)
	if want.MemoryMiB > old.MemoryMiB {
		if err := fits("memory", want.MemoryMiB, total.MemoryMiB-reserved.MemoryMiB); err != nil {
			return err
		}
	}
	if want.StorageMiB > old.StorageMiB {
		return fits("storage", want.StorageMiB, total.StorageMiB-reserved.StorageMiB)
	}
	return nil
}

func fits(what string, want, free int64) error {
	if want <= max(free, 0) {
		return nil
	}
	return insufficient(what, want, free, " MiB")
}

func insufficient(what string, want, free int64, unit string) error {
	return &RejectedError{ErrInsufficientCapacity, fmt.Sprintf(
		"insufficient %s: %d%s requested, %d%s available; move the virtual machine to another host or free capacity",
		what, want, unit, max(free, 0), unit)}
}
