package cloud

import (
	"encoding/json"

	"freehold.dev/freehold/api/meta"
)

// NodeGroup is a set of machines of one role in a tenant.
type NodeGroup = meta.Resource[NodeGroupSpec, NodeGroupStatus]

// NodeGroupSpec is the desired state of a node group.
type NodeGroupSpec struct {
	Count          int               `json:"count" required:"true" doc:"The number of machines, at most 1000."`
	ProviderClass  string            `json:"providerClass" doc:"The provider module that supplies the machines, such as metal or openstack. The alias vm is stored as atlas. Immutable."`
	ProviderConfig json.RawMessage   `json:"providerConfig,omitempty" doc:"Provider-specific settings. The provider's status.configSchema describes them."`
	TalosVersion   string            `json:"talosVersion,omitempty" doc:"Overrides the tenant's Talos version."`
	Schematic      string            `json:"schematic,omitempty" doc:"Overrides the tenant's Image Factory schematic."`
	MaxUnavailable int               `json:"maxUnavailable,omitempty" minimum:"0" doc:"How many machines of the whole tenant may be out of service, for any reason, when a worker of this group is updated, restarted or removed. The lowest value among the groups of those workers applies. Defaults to 1. Control-plane machines are always updated one at a time."`
	Repair         RepairPolicy      `json:"repair,omitzero" doc:"The automatic replacement of dead machines. Off by default."`
	Machines       []MachineSettings `json:"machines,omitempty" doc:"The hostnames, static addresses, install disks, Node labels and patches of single machines. Only for the metal provider."`
	ConfigPatches  []InlinePatch     `json:"configPatches,omitempty" doc:"Talos config patches for this group, applied after those of the tenant and the role."`
}

// NodeGroupStatus is the observed state of a node group.
type NodeGroupStatus struct {
	Phase              Phase            `json:"phase,omitempty" doc:"One of forming, active, shrinking or removing."`
	Ready              bool             `json:"ready" doc:"Whether all expected machines are healthy."`
	Machines           MachineCounts    `json:"machines" doc:"Machine counts."`
	ConfigContract     string           `json:"configContract,omitempty" doc:"Like the tenant's configContract, for a group that has or had its own talosVersion. Read-only."`
	Leaving            []string         `json:"leaving,omitempty" doc:"The machines that a scale-down removes. They are chosen when the count is lowered. Read-only."`
	Repairs            []Repair         `json:"repairs,omitempty" doc:"The recent automatic repairs, oldest first. Read-only."`
	Conditions         []meta.Condition `json:"conditions,omitempty" doc:"Observations of the node group's state, including Ready."`
	ObservedGeneration int64            `json:"observedGeneration,omitempty" doc:"The metadata.generation that the Ready condition was computed from."`
}

// CanonicalProviderClass resolves "vm", the alias of "atlas". It returns other classes unchanged.
func CanonicalProviderClass(class string) string {
	if class == "vm" {
		return "atlas"
	}
	return class
}
