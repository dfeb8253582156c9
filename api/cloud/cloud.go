// Package cloud defines the wire types of the Cloud API: tenants and their resources.
package cloud

import "freehold.dev/freehold/api/meta"

// Well-known labels. Clients set LabelRole on node groups; the server sets the others.
const (
	LabelTenant    = "rezuscloud.io/tenant"
	LabelRole      = "rezuscloud.io/role"
	LabelNodeGroup = "rezuscloud.io/node-group"
	LabelProvider  = "rezuscloud.io/provider"
)

// Well-known annotations.
const (
	// AnnotationDeleteMachine marks a machine to be removed first in a scale-down.
	AnnotationDeleteMachine = "rezuscloud.io/delete-machine"
	// AnnotationForceDelete is set by the server on a machine that was deleted with force.
	AnnotationForceDelete = "rezuscloud.io/force-delete"
	// AnnotationKeepCluster is set by the server on a tenant that was deleted with keepCluster.
	AnnotationKeepCluster = "rezuscloud.io/keep-cluster"
	// AnnotationReplaceMachines, if "true" on a node group, replaces machines that were created
	// from an earlier providerConfig, one at a time.
	AnnotationReplaceMachines = "rezuscloud.io/replace-machines"
	// AnnotationAcceptHardware, if "true" on a machine, tells the server that the hardware now at the
	// machine's address is that machine, for example after a mainboard was replaced. The server then
	// removes the annotation.
	AnnotationAcceptHardware = "rezuscloud.io/accept-hardware"
	// AnnotationSlot is the index of the slot that a machine occupies in its node group, from "0".
	AnnotationSlot = "rezuscloud.io/slot"
)

// Finalizers. Each is removed by the controller that performs the cleanup.
const (
	FinalizerMachines = "rezuscloud.io/machines" // tenants, node groups: deprovision the machines
	FinalizerSecrets  = "rezuscloud.io/secrets"  // tenants: delete the state, key and cached secrets
	FinalizerTeardown = "rezuscloud.io/teardown" // machines: leave etcd, reset, destroy
)

// Role is a machine's role in its cluster, the value of LabelRole, and Talos' machine type.
type Role string

// Machine roles.
const (
	RoleControlPlane Role = "controlplane"
	RoleWorker       Role = "worker"
)

// Phase is the lifecycle phase of a tenant or node group, derived from its machines.
type Phase string

// Lifecycle phases.
const (
	PhaseForming   Phase = "forming"
	PhaseActive    Phase = "active"
	PhaseShrinking Phase = "shrinking"
	PhaseRemoving  Phase = "removing"
)

// Reasons of the Applied condition.
const (
	ReasonApplied           = "Applied"           // the condition is True
	ReasonApplying          = "Applying"          // OpenTofu is running
	ReasonQueued            = "Queued"            // the apply is waiting for other tenants' runs to finish
	ReasonWaiting           = "Waiting"           // the apply cannot start or finish yet; the message says why
	ReasonUpdating          = "Updating"          // the apply is waiting for a rolling update
	ReasonPaused            = "Paused"            // spec.paused is set; also the reason of the Paused condition
	ReasonRolledBack        = "RolledBack"        // the reason of the Paused condition if the cluster is newer than the database
	ReasonUnverified        = "Unverified"        // no machine has confirmed that the database is current
	ReasonUncordoning       = "Uncordoning"       // a deleted tenant that keeps its cluster still has cordoned Nodes
	ReasonPlanBlocked       = "Blocked"           // the plan needs approval
	ReasonApplyFailed       = "Failed"            // the last apply failed and will be retried
	ReasonApplyCanceled     = "Canceled"          // a user canceled the apply
	ReasonRenderFailed      = "RenderFailed"      // the OpenTofu configuration cannot be generated
	ReasonNoEndpoint        = "NoEndpoint"        // the load balancer of the Kubernetes API gets no address or host
	ReasonStartFailed       = "StartFailed"       // OpenTofu could not be started
	ReasonResultNotRecorded = "ResultNotRecorded" // a run has exited, but storing its result failed
	ReasonRolloutError      = "RolloutError"      // the next rolling change could not be determined or stored
	ReasonManifestsFailed   = "ManifestsFailed"   // the bootstrap manifests could not be updated
	ReasonDraining          = "Draining"          // a removal is waiting for pods to be evicted
	ReasonResetting         = "Resetting"         // a removal is waiting for a reset to finish
	ReasonRemovalBlocked    = "RemovalBlocked"    // a removal may need the operator's help
	ReasonTeardownBlocked   = "TeardownBlocked"   // a machine of a deleted tenant cannot be reset
	ReasonTeardownFailed    = "TeardownFailed"    // the run that destroys a deleted tenant failed
	ReasonInternalError     = "InternalError"     // a controller panicked; also a reason of Ready
)

// ReasonStopped is the reason of the Updating condition while a rolling update is halted.
const ReasonStopped = "Stopped"

// Condition types of tenants and node groups.
const (
	// ConditionApplied is True if the last apply succeeded. Otherwise it carries the first error.
	ConditionApplied = "Applied"
	// ConditionUpdating is True during a rolling update and reports its progress. With the reason
	// Stopped, it names the cause.
	ConditionUpdating = "Updating"
	// ConditionHalted is True if one of status.halts awaits a user, and gives its cause and remedies.
	ConditionHalted = "Halted"
	// ConditionPaused is True while spec.paused keeps changes from starting.
	ConditionPaused = "Paused"
	// ConditionMachinesUnreachable is True if machines are unreachable, and names them.
	ConditionMachinesUnreachable = "MachinesUnreachable"
	// ConditionMachinesMissing is True if fewer machines are available than requested.
	ConditionMachinesMissing = "MachinesMissing"
	// ConditionJoining is True if etcd is slow to be bootstrapped, or if machines have lost their
	// configuration, and says what they are waiting for.
	ConditionJoining = "Joining"
	// ConditionAPINotReady becomes True if a control-plane machine is ready but the Kubernetes API
	// is not, and stays True until the API is ready.
	ConditionAPINotReady = "APINotReady"
	// ConditionCNIMissing is True if the tenant's Nodes are waiting for a CNI that the server does not or cannot install.
	ConditionCNIMissing = "CNIMissing"
	// ConditionEndpointNotRedundant is True if several control-plane machines share an endpoint that
	// depends on one machine or host, or if the load balancer of a running tenant cannot take over yet.
	ConditionEndpointNotRedundant = "EndpointNotRedundant"
	// ConditionCAExpiring is True if one of the tenant's CAs expires soon.
	ConditionCAExpiring = "CAExpiring"
	// ConditionEtcdUnhealthy is True if etcd is unhealthy.
	ConditionEtcdUnhealthy = "EtcdUnhealthy"
	// ConditionTalosVersionAhead is True if machines were upgraded outside Freehold to a later Talos
	// version than the spec has, and names them.
	ConditionTalosVersionAhead = "TalosVersionAhead"
	// ConditionBlocked is True if a plan would destroy resources unexpectedly and requires
	// approval.
	ConditionBlocked = "Blocked"
	// ConditionDrifted is True if resources were changed outside Freehold.
	ConditionDrifted = "Drifted"
)

// Redacted replaces config patches, manifests and Helm values for users with the view role. Sending it
// back in an update keeps the stored value.
const Redacted = meta.Redacted

// InlinePatch is a Talos config patch embedded in a tenant or node group.
type InlinePatch struct {
	Name  string `json:"name" doc:"A DNS-1123 label that is unique in the list."`
	Patch string `json:"patch" doc:"YAML or JSON: partial Talos documents (strategic merge), or a list of JSON6902 operations. Redacted for the view role."`
}

// MachineCounts counts the machines of a tenant or node group.
type MachineCounts struct {
	Total     int `json:"total" doc:"The number of machines."`
	Healthy   int `json:"healthy" doc:"The number of machines that are healthy."`
	Connected int `json:"connected" doc:"The number of machines whose Talos API is reachable."`
}
