package vms

import (
	"fmt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/migrations"
	"freehold.dev/freehold/internal/kernel/store"
)

// MarkRestored marks the VMs of a restored database whose creation, change or migration had not reached
// their host. Such a request may have been withdrawn or carried out since, without a trace on any host
// that responds. Call it before a server uses the database.
func MarkRestored(tx store.Tx) error {
	mesh, err := addresses.StoredMesh(tx)
	if err != nil {
		return fmt.Errorf("read the mesh prefix: %w", err)
	}
	all, _, err := atlas.VMs.List(tx, store.Query{})
	if err != nil {
		return fmt.Errorf("list VMs: %w", err)
	}
	for _, vm := range all {
		m, err := migrations.Unfinished(tx, vm)
		if err != nil {
			return fmt.Errorf("list the migrations of VM %s: %w", vm.Name, err)
		}
		awaitsMove := m != nil && m.Status.Phase == atlasv1.MigrationPending
		unsent := manifestOf(vm, mesh).digest() != vm.Status.Manifest.Digest
		if vm.Deleting() || (!awaitsMove && !unsent) { // a deletion cannot be withdrawn
			continue
		}
		vm.Status.Manifest.Restored = true
		if err := atlas.VMs.Update(tx, vm); err != nil {
			return fmt.Errorf("mark VM %s as restored: %w", vm.Name, err)
		}
	}
	return nil
}
