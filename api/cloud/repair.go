package cloud

import "time"

// DefaultRepairAfterSeconds is the default of [RepairPolicy.AfterSeconds].
const DefaultRepairAfterSeconds = 600

// RepairPolicy configures the automatic replacement of a node group's dead machines.
type RepairPolicy struct {
	Enabled      bool `json:"enabled,omitempty" doc:"Replace a machine that neither the server nor Kubernetes hears from. Its boot disk is deleted, and its volumes are kept. Only for the atlas provider."`
	AfterSeconds int  `json:"afterSeconds,omitempty" minimum:"0" doc:"How long a machine must stay dead. It should exceed the time that a host takes to reboot. Defaults to 600; at most 30 days."`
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
	ConditionQuorumAtRisk = "QuorumAtRisk"
)
