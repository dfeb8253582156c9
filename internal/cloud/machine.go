package cloud

import (
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/store"
)

// Machine is a stored machine. It is unassigned until it has LabelTenant. Its name is a UUID.
type Machine = store.Resource[cloudv1.MachineSpec, cloudv1.MachineStatus]

// Machines accesses stored machines. The index "tenant" holds the tenant's name ("" if unassigned),
// and "group" holds "<tenant>/<node group>". See also [ClaimMachineAddress].
var Machines = store.Type[cloudv1.MachineSpec, cloudv1.MachineStatus]{Kind: store.Kind{
	Name: "machine", Version: 1,
	Indexes: map[string]func(*store.Object) []string{
		"tenant": func(o *store.Object) []string { return []string{o.Labels[cloudv1.LabelTenant]} },
		"group": func(o *store.Object) []string {
			return []string{SubName(o.Labels[cloudv1.LabelTenant], o.Labels[cloudv1.LabelNodeGroup])}
		},
	},
}}
