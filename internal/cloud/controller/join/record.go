package join

import (
	"slices"

	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

// The functions in this file change the bootstrap record of the tenant with the given UID.

// SetBootstrapSlot chooses the slot whose machine will bootstrap etcd.
func SetBootstrapSlot(tx store.Tx, uid, slot string) error {
	return cluster.BootstrapRecord.Update(tx, uid, func(b *cluster.Bootstrap) { b.Slot = slot })
}

// MarkBootstrapped records that the tenant has etcd data, so an empty cluster must not be created.
func MarkBootstrapped(tx store.Tx, uid string) error {
	return cluster.BootstrapRecord.Update(tx, uid, func(b *cluster.Bootstrap) { b.Done = true })
}

// MarkRestored records that the restore with the given UID is replacing the tenant's etcd data.
func MarkRestored(tx store.Tx, uid, restoreUID string) error {
	return cluster.BootstrapRecord.Update(tx, uid, func(b *cluster.Bootstrap) { b.RestoreUID = restoreUID })
}

// Import records that an imported cluster is already bootstrapped, and has a member in slot.
func Import(tx store.Tx, uid, slot string) error {
	return cluster.BootstrapRecord.Write(tx, uid, cluster.Bootstrap{Slot: slot, Done: true})
}

// Adopt records that the machine in slot is already a member of the cluster.
func Adopt(tx store.Tx, uid, slot string) error {
	return cluster.BootstrapRecord.Update(tx, uid, func(b *cluster.Bootstrap) {
		b.Adopted = append(b.Adopted, slot)
	})
}

// ForgetSlot handles the release of a slot's machine. If that machine was chosen to bootstrap etcd
// and has not done so, another can be chosen.
func ForgetSlot(tx store.Tx, uid, slot string) error {
	return cluster.BootstrapRecord.Update(tx, uid, func(b *cluster.Bootstrap) {
		b.Adopted = slices.DeleteFunc(b.Adopted, func(adopted string) bool { return adopted == slot })
		if b.Slot == slot && !b.Done {
			b.Slot = ""
		}
	})
}

// ForgetCluster lets the next control plane bootstrap an empty cluster. Call it only after the user
// has removed the entire control plane.
func ForgetCluster(tx store.Tx, uid string) error {
	return cluster.BootstrapRecord.Update(tx, uid, func(b *cluster.Bootstrap) {
		b.Slot = ""
		b.Done = false
	})
}
