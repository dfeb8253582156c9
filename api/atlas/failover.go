package atlas

import "time"

// FailoverStatus is the latest failover of a VM.
type FailoverStatus struct {
	From      string    `json:"from" doc:"The host that was lost."`
	At        time.Time `json:"at" doc:"When that host had been fenced, or when another host was last chosen."`
	Pending   bool      `json:"pending,omitempty" doc:"Set until a host has recovered the VM."`
	Volumes   []string  `json:"volumes,omitempty" doc:"While it is pending, the volumes that are recovered with the VM."`
	RefusedBy []string  `json:"refusedBy,omitempty" doc:"The hosts that have refused the VM or failed to start it. The others are tried first. If it is pending and its own host is listed, that host is releasing the VM."`

	Starting     bool      `json:"starting,omitempty" doc:"Set from the recovery until the VM has first started, or is stopped as its spec says."`
	FailingSince time.Time `json:"failingSince,omitzero" doc:"While it is starting, when its host began to fail continuously."`
	FailedOn     []string  `json:"failedOn,omitempty" doc:"The hosts that have recovered the VM, but could not start it. The VM leaves each of them only once."`
}

// ConditionFailedOver is present, and False, while a VM with spec.failover has to stay on a host that does not respond.
// Its message says why.
const ConditionFailedOver = "FailedOver"

// ReasonUnusableRecord is the reason of [ConditionFailedOver] if the VM's saved record is missing or damaged. Waiting
// does not help.
const ReasonUnusableRecord = "UnusableRecord"

// ConditionFenced is present while a host is being cut off from shared storage, and until it has access again. It is
// True once Ceph has confirmed the fence.
const ConditionFenced = "Fenced"

// ReasonFailingOver is the reason of the Ready condition from the fencing of a VM's host until another has recovered the VM.
const ReasonFailingOver = "FailingOver"
