package cloud

import "time"

// DefaultRepairAfterSeconds is the default of [RepairPolicy.AfterSeconds].
const DefaultRepairAfterSeconds = 600

// RepairPolicy configures the automatic replacement of a node group's dead machines.
type RepairPolicy struct {
	Enabled      bool `json:"enabled,omitempty" doc:"Replace a machine that neither the server nor Kubernetes hears from. Its boot disk is deleted; its Freehold volumes are kept. Only for the atlas provider. Nothing is replaced in a tenant with the local-path plugin."`
	AfterSeconds int  `json:"afterSeconds,omitempty" minimum:"0" doc:"How long a machine must stay dead. It should exceed the time that a host takes to reboot. From 120 seconds to 30 days; 0 means the default of 600."`

	IgnoreOtherVolumes bool `json:"ignoreOtherVolumes,omitempty" doc:"Replace a machine even if it may store or use a PersistentVolume that is not a Freehold volume. Set it only if that storage keeps its data elsewhere and fences lost nodes."`
}

// Repair records the automatic replacement of a machine.
type Repair struct {
	VirtualMachine string    `json:"virtualMachine" doc:"The VM of the dead machine."`
	Host           string    `json:"host,omitempty" doc:"The host that had the VM."`
	At             time.Time `json:"at" doc:"When the machine was deleted."`
}

// Conditions of tenants on VMs.
const (
	// ConditionRepairing is True while a machine of a node group with automatic repair is down or is being
	// replaced, and says what the repair waits for.
	ConditionRepairing = "Repairing"
	// ConditionQuorumAtRisk is True if etcd has at least three members, and would lose quorum with one host.
	// It describes only their placement; ConditionEtcdUnhealthy describes their health.
	ConditionQuorumAtRisk = "QuorumAtRisk"
)

// Reasons of [ConditionRepairing], in addition to [ReasonWaiting].
const (
	ReasonReplacing         = "Replacing"         // a dead machine is being removed
	ReasonRepairBlocked     = "RepairBlocked"     // a machine cannot be replaced safely; the message says why
	ReasonTooManyFailures   = "TooManyFailures"   // so much is down that a common cause is likely
	ReasonReplacementFailed = "ReplacementFailed" // a recent replacement in the node group has died too
)
