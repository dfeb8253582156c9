package cloud

import "freehold.dev/freehold/api/meta"

// ConfigPatch is a Talos config patch for a tenant's machines.
type ConfigPatch = meta.Resource[ConfigPatchSpec, ConfigPatchStatus]

// ConfigPatchSpec is the desired state of a config patch.
type ConfigPatchSpec struct {
	TargetRole    Role   `json:"targetRole,omitempty" enum:"controlplane,worker" doc:"Restricts the patch to machines of this role. Defaults to all machines."`
	TargetMachine string `json:"targetMachine,omitempty" doc:"Restricts the patch to one machine, which may join later: its ID, firmware UUID, MAC address, display name, or hostname in spec.machines. Such patches apply after all others. With one of the first three, the patch is deleted when the machine leaves the tenant."`
	Patch         string `json:"patch" doc:"YAML or JSON: partial Talos documents (strategic merge), or a list of JSON6902 operations. Redacted for the view role."`
}

// ConfigPatchStatus reports a patch as ready once every machine that it targets runs it.
type ConfigPatchStatus struct {
	meta.Readiness
}
