package apply

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
)

// Record is the durable per-tenant data that is carried from one run to the next.
type Record struct {
	UID    string `json:"uid"`
	Tenant string `json:"tenant"`
	// Endpoint is the control plane endpoint derived from the first control plane machine.
	Endpoint string `json:"endpoint,omitempty"`
	// EndpointSlot is the slot that will supply Endpoint once its machine is provisioned.
	EndpointSlot string `json:"endpointSlot,omitempty"`
	// Bootstrap is the slot whose machine bootstraps etcd. It is fixed once chosen, so that etcd is
	// never bootstrapped twice.
	Bootstrap string `json:"bootstrap,omitempty"`
	// Bootstrapped is true once an etcd member has been observed. It is cleared only when the tenant
	// is left without a control plane on purpose.
	Bootstrapped bool `json:"bootstrapped,omitempty"`
	// Applied is the digest of the applied configuration. It is empty after an unsuccessful run.
	Applied string `json:"applied,omitempty"`
	// Slots lists, sorted, the slots that have a machine configuration in the state.
	Slots []string `json:"slots,omitempty"`
	// Provisioned lists the provider-created machines in the state, sorted by slot.
	Provisioned []ProvisionedMachine `json:"made,omitempty"`
	// Touched lists, sorted, the slots that a run may have modified, even if the state does not
	// show it.
	Touched []string `json:"touched,omitempty"`
	// Removing lists the slots that the plan guard allows to be destroyed.
	Removing []Removal `json:"removing,omitempty"`
	// StaleNodes lists the Kubernetes Nodes of removed machines that remain to be deleted.
	StaleNodes []string `json:"staleNodes,omitempty"`
	// Steps lists the rolling changes in progress.
	Steps []Step `json:"steps,omitempty"`
	// Manifests maps each object of the bootstrap manifests to the digest that the cluster has.
	// ManifestSource identifies the machine configurations that they were last complete for.
	Manifests      map[string]string `json:"manifests,omitempty"`
	ManifestSource string            `json:"manifestSource,omitempty"`
	// ManifestUpdates maps the objects that have been updated to the time of the last update.
	ManifestUpdates map[string]time.Time `json:"manifestUpdates,omitempty"`
	// Queued is the run that is waiting for capacity.
	Queued *QueuedRun `json:"queued,omitempty"`
	// Run is the run that is active or not yet settled.
	Run *Run `json:"run,omitempty"`
	// Owner is the [Config.Replica] that started the latest run.
	Owner string `json:"owner,omitempty"`
	// Logs lists the finished runs whose logs are stored, oldest first.
	Logs []string `json:"logs,omitempty"`
	// Last is the result of the most recent finished run.
	Last *RunResult `json:"last,omitempty"`
	// Failures counts consecutive failed runs. The next attempt is due at RetryAt.
	Failures int       `json:"failures,omitempty"`
	RetryAt  time.Time `json:"retryAt,omitzero"`
	// State describes the current state version.
	State *StateInfo `json:"state,omitempty"`
	// Projected is the state version that Slots and Provisioned were read from.
	Projected int64 `json:"projected,omitempty"`
	Lock      *Lock `json:"lock,omitempty"`
	Hold      *Hold `json:"hold,omitempty"`
	// Approval allows one blocked plan to run; see [tofu.Guard].
	Approval *cloudv1.Approval `json:"approval,omitempty"`
	// Drift is the result of the most recent drift check.
	Drift *DriftCheck `json:"check,omitempty"`
	// FinishedRuns counts all runs that have finished.
	FinishedRuns int `json:"ended,omitempty"`
}

// ProvisionedMachine is a machine created by a provider.
type ProvisionedMachine struct {
	Slot string `json:"slot"`
	// ID is assigned by the provider.
	ID      string `json:"id"`
	Address string `json:"address,omitempty"`
	// Fingerprint identifies the provider config that the machine was created from.
	Fingerprint string `json:"from,omitempty"`
	// Tainted is true if creation failed partway. The next run replaces the machine.
	Tainted bool `json:"broken,omitempty"`
}

// RemovalAddressChanged is the reason for removing a machine whose address is no longer listed.
const RemovalAddressChanged = "address-changed"

// Removal tracks the removal of a slot and its machine.
type Removal struct {
	Slot    string `json:"slot"`
	Machine string `json:"machine"`
	// Reason is the cause of the removal, such as scale-down.
	Reason string    `json:"reason"`
	Since  time.Time `json:"since"`
	// Node is the name of the machine's Kubernetes Node, which a reset machine no longer reports.
	Node string `json:"node,omitempty"`
	// Started is true while the removal holds the disruption lock, so that no other control plane
	// machine is disrupted.
	Started bool `json:"begun,omitempty"`
	// Committed is true once the machine may have been changed. The removal cannot be canceled then.
	Committed bool `json:"committed,omitempty"`
	// Left is true once the machine was seen not to be an etcd member.
	Left bool `json:"left,omitempty"`
	// Ready is true once the machine's resources may be destroyed: it is out of etcd, and was reset
	// or need not be. Earlier releases stored "ready" before the reset, so that key is ignored.
	Ready bool `json:"destroyable,omitempty"`
}

// Run describes a started run. See [Spec] for the fields they share.
type Run struct {
	ID      string `json:"id"`
	Trigger string `json:"trigger"`
	Destroy bool   `json:"destroy,omitempty"`
	Partial bool   `json:"partial,omitempty"`
	// Addresses is as in [Spec].
	Addresses map[string]string `json:"addresses,omitempty"`
	// Projected is true if the record reflected the current state when the run started.
	Projected   bool     `json:"projected,omitempty"`
	ImportSlots []string `json:"sought,omitempty"`
	// Touched lists the slots that the run added to [Record.Touched].
	Touched    []string      `json:"touched,omitempty"`
	Digest     string        `json:"digest"`
	Credential []byte        `json:"credential"` // SHA-256
	Started    time.Time     `json:"started"`
	Deadline   time.Time     `json:"deadline"`
	Grace      time.Duration `json:"grace"`
	// Logged is the number of bytes of the log file that have been stored.
	Logged int64 `json:"logged,omitempty"`
	// Interrupt asks the owner to interrupt the run.
	Interrupt bool `json:"interrupt,omitempty"`
	// Approval is the approval in effect when the run started.
	Approval *cloudv1.Approval `json:"approval,omitempty"`
}

// RunResult summarizes a finished run.
type RunResult struct {
	ID      string   `json:"id"`
	Destroy bool     `json:"destroy,omitempty"`
	Digest  string   `json:"digest"`
	Result  string   `json:"result"`
	Message string   `json:"message,omitempty"`
	Blocked []string `json:"blocked,omitempty"`
	// Plan is the ID of the blocked plan, if any.
	Plan string    `json:"plan,omitempty"`
	At   time.Time `json:"at,omitzero"`
	// Repaired lists the drift that was known when the run started.
	Repaired []string `json:"repaired,omitempty"`
}

// StateInfo describes a stored state version.
type StateInfo struct {
	// Version starts at 1 and increases with every write.
	Version int64     `json:"version"`
	Serial  int64     `json:"serial"`
	Lineage string    `json:"lineage"`
	MD5     string    `json:"md5"`
	Run     string    `json:"run"`
	Stored  time.Time `json:"stored"`
	Size    int64     `json:"size,omitempty"`
	// RestoredFrom is the version that this one is a restored copy of.
	RestoredFrom int64 `json:"from,omitempty"`
	// Deleted is true if the state was deleted through the backend. Its versions are retained.
	Deleted bool `json:"deleted,omitempty"`
}

// Lock is a state lock.
type Lock struct {
	// Run is the ID of the run that holds the lock.
	Run string `json:"run"`
	// ID is the lock ID that writers must present.
	ID string `json:"id"`
	// Info is returned to clients that conflict with the lock.
	Info json.RawMessage `json:"info"`
	// Taken is true after an explicit LOCK request. Otherwise the lock is only reserved for the
	// run.
	Taken bool `json:"taken,omitempty"`
}

// ReadRecord returns a tenant's record, or an empty record if none is stored.
func ReadRecord(r store.Reader, uid string) (*Record, error) {
	raw, err := r.Blob(blobName(uid, "record"))
	if errors.Is(err, store.ErrNotFound) {
		return &Record{UID: uid}, nil
	}
	if err != nil {
		return nil, err
	}
	rec := &Record{}
	if err := json.Unmarshal(raw, rec); err != nil {
		return nil, fmt.Errorf("read the apply record of tenant %s: %w", uid, store.DecodeError(err))
	}
	return rec, nil
}

// recordOf returns the record of the named tenant, or store.ErrNotFound.
func recordOf(r store.Reader, tenant string) (*Record, error) {
	t, err := cloud.Tenants.Get(r, tenant)
	if err != nil {
		return nil, err
	}
	return ReadRecord(r, t.UID)
}

// withRecord calls f with the tenant's record in a transaction. f must write the record if it
// changes it.
func (s *Service) withRecord(ctx context.Context, uid string, f func(store.Tx, *Record) error) error {
	return s.Store.Update(ctx, func(tx store.Tx) error {
		rec, err := ReadRecord(tx, uid)
		if err != nil {
			return err
		}
		return f(tx, rec)
	})
}

// Write stores the record.
func (rec *Record) Write(tx store.Tx) error {
	raw, err := json.Marshal(rec)
	if err != nil {
		return err
	}
	return tx.PutBlob(blobName(rec.UID, "record"), raw)
}

// IsRemoving reports whether the slot is being removed.
func (rec *Record) IsRemoving(slot string) bool {
	return rec.RemovalOf(slot) != nil
}

// RemovalOf returns the slot's removal, or nil.
func (rec *Record) RemovalOf(slot string) *Removal {
	for i := range rec.Removing {
		if rec.Removing[i].Slot == slot {
			return &rec.Removing[i]
		}
	}
	return nil
}

// HasSlot reports whether the state contains a configuration or a machine for the slot.
func (rec *Record) HasSlot(slot string) bool {
	return slices.Contains(rec.Slots, slot) || slices.ContainsFunc(rec.Provisioned, func(m ProvisionedMachine) bool { return m.Slot == slot })
}

// Touch adds slots to [Record.Touched].
func (rec *Record) Touch(slots []string) {
	rec.Touched = append(rec.Touched, slots...)
	slices.Sort(rec.Touched)
	rec.Touched = slices.Compact(rec.Touched)
}

// Forget removes a slot from the record after its machine has been released.
func (rec *Record) Forget(slot string) {
	drop := func(s string) bool { return s == slot }
	rec.Slots = slices.DeleteFunc(rec.Slots, drop)
	rec.Touched = slices.DeleteFunc(rec.Touched, drop)
	rec.Removing = slices.DeleteFunc(rec.Removing, func(r Removal) bool { return r.Slot == slot })
	rec.Steps = slices.DeleteFunc(rec.Steps, func(s Step) bool { return s.Slot == slot })
	if rec.Bootstrap == slot && !rec.Bootstrapped {
		rec.Bootstrap = ""
	}
}
