package vms

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/migrations"
	"freehold.dev/freehold/internal/atlas/restores"
	"freehold.dev/freehold/internal/kernel/store"
)

// MarkRestored marks the VMs of a restored database whose creation, change or migration had not reached
// their host. Such a request may have been withdrawn or carried out since, without a trace on any host
// that responds. It also keeps unfinished restores from being carried out.
// Call it before a server uses the database. It skips VMs that cannot be decoded.
func MarkRestored(tx store.Tx) error {
	if err := restores.MarkRestored(tx); err != nil {
		return err
	}
	mesh, err := addresses.StoredMesh(tx)
	if err != nil {
		return fmt.Errorf("read the mesh prefix: %w", err)
	}
	all, err := tx.List(store.Query{Kind: atlas.VMs.Kind.Name})
	if err != nil {
		return fmt.Errorf("list VMs: %w", err)
	}
	for _, object := range all.Objects {
		vm, err := atlas.VMs.Decode(object)
		if err != nil {
			continue // the server cannot act on it either, and reports it
		}
		// A migration that cannot be read may be pending. The mark is harmless if it is not.
		m, err := migrations.Unfinished(tx, vm)
		awaitsMove := err != nil || (m != nil && m.Status.Phase == atlasv1.MigrationPending)
		unsent := vm.Status.Manifest.Pending || manifestOf(vm, mesh).digest() != vm.Status.Manifest.Digest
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

// withoutUnapplied returns m with the settings that the host has accepted, or nil if those are not a valid
// spec. A manifest precedes its change, which may have been withdrawn before it followed. The status of vm
// must reflect seen.
func (m *manifest) withoutUnapplied(vm *atlas.VM, seen *metalv1.VM, mesh netip.Prefix) *manifest {
	applied := *m
	spec, actual := &applied.Spec, derive(seen, mesh).Spec
	spec.Power = actual.Power
	spec.Resources = actual.Resources
	spec.DiskLimits = actual.DiskLimits
	spec.SSHKeys = actual.SSHKeys
	spec.Metadata = actual.Metadata
	if target := vm.Status.TargetStoragePool; target != "" && target == spec.StoragePool {
		spec.StoragePool = cmp.Or(copyTarget(seen), actual.StoragePool)
	}
	if !slices.Equal(atlas.VolumeNames(spec), atlas.VolumeNames(&actual)) {
		spec.Volumes = actual.Volumes
	}
	spec.Network.PrivateMbps = actual.Network.PrivateMbps
	spec.Network.PublicMbps = actual.Network.PublicMbps
	// The host has these two in a normalized form. Keep the operator's if it is equivalent.
	requested := addresses.NetworkSpec(m.toVM(), mesh)
	if requested.Egress != seen.Desired.Network.Egress {
		spec.Network.Egress = actual.Network.Egress
	}
	if has := seen.Desired.Network; has.Egress == metalv1.EgressUplink && has.PublicIPv4 != m.PublicIPv4 {
		applied.PublicIPv4 = has.PublicIPv4
		addresses.Source{}.Request(&spec.Network)
	}
	if !equalFirewalls(requested.Firewall, seen.Desired.Network.Firewall) {
		spec.Network.Firewall = actual.Network.Firewall
	}
	if vm.Status.Restarts < vm.Spec.Restarts {
		spec.Restarts = vm.Status.Restarts
	}
	if len(validateSpec(spec)) > 0 {
		return nil
	}
	return &applied
}
