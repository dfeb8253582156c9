package cluster

import (
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/record"
)

// The records in a [Snapshot]. They are declared here because their owners import this package.
// TestRecordOwners checks that no other package uses them.
const (
	EndpointRecord    record.Kind[Endpoint]    = "endpoint"     // owned by allocate
	BootstrapRecord   record.Kind[Bootstrap]   = "bootstrap"    // owned by join
	RemovalsRecord    record.Kind[Removals]    = "removals"     // owned by removal
	RolloutRecord     record.Kind[Rollout]     = "rollout"      // owned by rollout
	SequenceRecord    record.Kind[Sequence]    = "sequence"     // owned by rollback
	MovesRecord       record.Kind[[]Move]      = "moves"        // owned by disruption
	HealthHoldsRecord record.Kind[HealthHolds] = "health-holds" // owned by healthcheck
)

// Move is the migration of a control-plane machine's VM to another host, or the reboot that follows it.
type Move struct {
	VM        string `json:"vm"`
	Migration string `json:"migration"`
	// Address is the machine's IP address.
	Address string `json:"address"`
}

// Sequence numbers the desired states of a tenant.
type Sequence struct {
	// Number and Digest identify the latest desired state that may have been recorded on a machine.
	Number int64  `json:"number,omitempty"`
	Digest string `json:"digest,omitempty"`
	// RolledBack is true from when a machine shows a later, different state until that is resolved.
	RolledBack bool `json:"rolledBack,omitempty"`
	// PausedTenant is true if the server set spec.paused because of the rollback.
	PausedTenant bool `json:"pausedTenant,omitempty"`
	// AddonEpoch changes when a rollback is resolved while the cluster's add-ons cannot be read. Those from
	// another epoch are never removed, because they may be newer than the database.
	AddonEpoch int64 `json:"addonEpoch,omitempty"`
}

// Endpoint is what the controller has determined about a tenant's control-plane endpoint. URL and Slot
// apply if the spec has no endpoint.
type Endpoint struct {
	// URL is the Kubernetes API URL of LoadBalancer, or else of one control-plane machine. It is empty until one is chosen.
	URL string `json:"url,omitempty"`
	// LoadBalancer is the name of the [Balancer] at URL, if there is one.
	LoadBalancer string `json:"loadBalancer,omitempty"`
	// Slot is the slot that will supply URL once a provider has created its machine.
	Slot string `json:"slot,omitempty"`
	// Resolved is the last successful lookup of an endpoint that is a DNS name.
	Resolved ResolvedName `json:"resolved,omitzero"`
	// Listening is the endpoint in the spec if it accepted a connection before etcd was bootstrapped.
	Listening string `json:"listening,omitempty"`
}

// ResolvedName is a DNS name and its IP addresses.
type ResolvedName struct {
	Name      string   `json:"name"`
	Addresses []string `json:"addresses"`
}

// Bootstrap tracks the creation of a tenant's etcd cluster.
type Bootstrap struct {
	// Slot is the slot whose machine bootstraps etcd. It does not change while that machine is bound,
	// because bootstrapping another could create a second cluster.
	Slot string `json:"slot,omitempty"`
	// Done is true once an etcd member has been observed, or a restore has begun to replace the data.
	// It is cleared only when the user removes the entire control plane.
	Done bool `json:"done,omitempty"`
	// RestoreUID identifies the latest restore that replaced etcd's data. It is part of
	// [Snapshot.Inputs], so the tenant is not Ready until its controller has run after that restore,
	// even if the controller never saw the restore in progress.
	RestoreUID string `json:"restoreUID,omitempty"`
	// Adopted lists the slots whose machines were found to be members already. They count as
	// configured, although the OpenTofu state may not have them yet.
	Adopted []string `json:"adopted,omitempty"`
}

// Removals tracks the machines that are leaving a tenant.
type Removals struct {
	// Entries is the removal list. It has at most one entry for each slot.
	Entries []Removal `json:"entries,omitempty"`
	// StaleNodes lists the Kubernetes Nodes of removed machines that remain to be deleted.
	StaleNodes []string `json:"staleNodes,omitempty"`
	// Abandoned lists the VMs of removed machines that their hosts have yet to delete.
	Abandoned []AbandonedVM `json:"abandoned,omitempty"`
}

// AbandonedVM is a VM that was passed to [Region.Abandon]. Its slot stays empty for as long as it exists,
// because a new VM there would have the same name.
type AbandonedVM struct {
	Slot string `json:"slot"`
	VM   string `json:"vm"`
	Node string `json:"node,omitempty"`
}

// Of returns the slot's removal, or nil.
func (r Removals) Of(slot string) *Removal {
	for i := range r.Entries {
		if r.Entries[i].Slot == slot {
			return &r.Entries[i]
		}
	}
	return nil
}

// Has reports whether the slot is on the removal list.
func (r Removals) Has(slot string) bool { return r.Of(slot) != nil }

// Destroyable reports whether the slot is being removed and its resources may be destroyed.
func (r Removals) Destroyable(slot string) bool {
	entry := r.Of(slot)
	return entry != nil && entry.Destroyable
}

// RemovalReason is the cause of a removal.
type RemovalReason string

// The causes of removals.
const (
	RemovalScaleDown      RemovalReason = "scale-down"
	RemovalMachineDeleted RemovalReason = "machine-deleted"
	RemovalGroupDeleted   RemovalReason = "group-deleted"
	RemovalTenantDeleted  RemovalReason = "tenant-deleted"
	RemovalAddressChanged RemovalReason = "address-changed" // its group no longer lists its address
	RemovalConfigChanged  RemovalReason = "config-changed"  // it was created from another provider config
)

// Removal tracks the removal of a slot and its machine.
type Removal struct {
	Slot    string        `json:"slot"`
	Machine string        `json:"machine"`
	Reason  RemovalReason `json:"reason"`
	Since   time.Time     `json:"since"`
	// Node is the name of the machine's Kubernetes Node, which a reset machine no longer reports.
	Node string `json:"node,omitempty"`
	// HoldsLock is true while the removal holds the disruption lock, so that no other control-plane
	// machine is disrupted.
	HoldsLock bool `json:"holdsLock,omitempty"`
	// Committed is true once the machine may have been changed. The removal cannot be canceled then.
	Committed bool `json:"committed,omitempty"`
	// LeftEtcd is true once the machine was seen not to be an etcd member.
	LeftEtcd bool `json:"leftEtcd,omitempty"`
	// Destroyable is true once an apply may destroy the machine's resources: it is out of etcd, and
	// has been reset if it needs to be.
	Destroyable bool `json:"destroyable,omitempty"`
}

// InProgress reports whether the removal has gone beyond scheduling and draining.
func (r Removal) InProgress() bool { return r.HoldsLock || r.Committed || r.Destroyable }

// Rollout tracks the rolling changes in progress.
type Rollout struct {
	// Steps has at most one entry for each machine.
	Steps []Step `json:"steps,omitempty"`
	// Upgrade is the latest upgrade of Talos or Kubernetes.
	Upgrade Upgrade `json:"upgrade,omitzero"`
	// Hold is why the next machine cannot start, or nil.
	Hold *Hold `json:"hold,omitempty"`
	// Excused names the machines that an override exempts from maxUnavailable, until they recover or
	// the rollout ends.
	Excused []string `json:"excused,omitempty"`
	// Released lists the addresses of the endpoint that overrides let machines give up until the rollout ends.
	Released []string `json:"released,omitempty"`
}

// HealthHolds holds the failing health checks of restarts and removals, by [Snapshot.GatedRequest].
type HealthHolds map[string]*Hold

// Hold is a wait before an operation on a machine that may never end by itself.
type Hold struct {
	Reason cloudv1.HaltReason `json:"reason"`
	// Subjects identifies the unavailable or endangered machines, the failing health checks, or the
	// version that is ahead.
	Subjects []string  `json:"subjects"`
	Message  string    `json:"message"`
	Since    time.Time `json:"since"`
	// Halted is true once the wait has lasted long enough to be reported as a halt.
	Halted bool `json:"halted,omitempty"`
}

// Same reports whether other, which may be nil, waits for the same things as h.
func (h *Hold) Same(other *Hold) bool {
	return other != nil && h.Reason == other.Reason && slices.Equal(h.Subjects, other.Subjects)
}

// Continue returns h as it is to be stored at the given time, in place of stored, which may be nil. A
// hold becomes a halt once it has waited for the same things for as long as patience.
func (h *Hold) Continue(stored *Hold, now time.Time, patience time.Duration) *Hold {
	next := *h
	next.Since = now.UTC()
	if next.Same(stored) {
		next.Since = stored.Since
	}
	next.Halted = next.Halted || now.Sub(next.Since) >= patience
	return &next
}

// Upgrade tracks an upgrade and the etcd snapshot that it waits for.
type Upgrade struct {
	// InProgress is true from just before the first request to a machine until all machines are up to
	// date, even if the versions change meanwhile.
	InProgress bool `json:"inProgress,omitempty"`
	// Versions describes the tenant's desired Talos and Kubernetes versions.
	Versions string `json:"versions,omitempty"`
	// SnapshotUID identifies the snapshot for Versions. It is cleared when they change and when the
	// upgrade ends, so that no later upgrade relies on it.
	SnapshotUID string `json:"snapshotUID,omitempty"`
	// Requested is the latest Kubernetes version that was desired since all machines were last up to
	// date. A machine that runs a later one was upgraded by someone else.
	Requested string `json:"requested,omitempty"`
}

// StepOf returns the named machine's step, or nil.
func (r Rollout) StepOf(machine string) *Step {
	for i := range r.Steps {
		if r.Steps[i].Machine == machine {
			return &r.Steps[i]
		}
	}
	return nil
}

// Step tracks a change to a running machine until the machine is healthy again. It is stored before
// the request is sent, so that the change resumes after a server crash.
type Step struct {
	Slot    string `json:"slot"`
	Machine string `json:"machine"`
	// Kind is talos, api-server or config. Target is the desired version or configuration digest.
	Kind   string    `json:"kind"`
	Target string    `json:"target"`
	Since  time.Time `json:"since"`
	// Draining is true while the request waits for the machine to be drained.
	Draining bool `json:"draining,omitempty"`
	// Sent is when the machine accepted the request, or zero if that is unconfirmed.
	Sent time.Time `json:"sent,omitzero"`
	// Reboots is true if the change needs a reboot. BootID is the boot ID before the change.
	Reboots bool   `json:"reboots,omitempty"`
	BootID  string `json:"bootId,omitempty"`
	// Serving is true if the machine's API server was ready before the change. The step then
	// completes only when it is ready again.
	Serving bool `json:"serving,omitempty"`
	// AwaitsNode is true if this step is an upgrade, or replaced an upgrade or a step that rebooted the
	// machine. The step then completes only when the machine's Node shows the result.
	AwaitsNode bool `json:"awaitsNode,omitempty"`
	// Settle is how long the machine must stay healthy. Zero selects the default.
	Settle time.Duration `json:"settle,omitempty"`
	// Repair is true if the step replaced one that had failed. The rollout stays on its machine.
	Repair bool `json:"repair,omitempty"`
	// Log holds the last errors that the machine logged during a Talos upgrade.
	Log string `json:"log,omitempty"`
	// Applied is true if the machine had the change when the step failed, so a retry would do nothing.
	Applied bool `json:"applied,omitempty"`
	// Error is the last failure. The step is retried at RetryAt or, if that is zero, only on request.
	Error    string    `json:"error,omitempty"`
	Failures int       `json:"failures,omitempty"`
	RetryAt  time.Time `json:"retryAt,omitzero"`
}

// Active reports whether s is not nil and has not failed.
func (s *Step) Active() bool { return s != nil && s.Error == "" }
