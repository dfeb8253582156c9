// Package cloud defines the stored kinds and validation rules of the Cloud plane: tenants
// (Kubernetes clusters), node groups, config patches and machines.
package cloud

import "freehold.dev/freehold/internal/kernel/store"

// ClaimMachineAddress is the claim index that keeps management addresses unique. It maps a
// canonical address to a machine name. Code that creates, readdresses or removes a machine must
// update it.
const ClaimMachineAddress = "machine-address"

// Kinds returns the stored kinds of this package.
func Kinds() []store.Kind {
	return []store.Kind{Tenants.Kind, NodeGroups.Kind, Machines.Kind, Providers.Kind, ConfigPatches.Kind, Applies.Kind, EtcdSnapshots.Kind, EtcdRestores.Kind}
}
