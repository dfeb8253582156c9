package apply

import (
	"context"
	"encoding/json"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/record"
	"freehold.dev/freehold/internal/kernel/store"
)

const applyRecord record.Kind[Record] = "apply"

// Record describes a tenant's OpenTofu state and runs. Only this package writes it.
type Record struct {
	UID    string `json:"-"`
	Tenant string `json:"tenant"`

	// State describes the current state version.
	State *StateInfo `json:"state,omitempty"`
	// RekeyedVersion is the first state version that has the current passphrase, or zero if all have it.
	RekeyedVersion int64 `json:"rekeyedVersion,omitempty"`
	// Lock is the state lock, which Run holds.
	Lock *Lock `json:"lock,omitempty"`
	// Slots lists, sorted, the slots that have a machine configuration in the state.
	Slots []string `json:"slots,omitempty"`
	// Provisioned lists the provider-created machines in the state, sorted by slot.
	Provisioned []ProvisionedMachine `json:"provisioned,omitempty"`
	// ProjectedVersion is the state version that Slots and Provisioned were read from.
	ProjectedVersion int64 `json:"projectedVersion,omitempty"`
	// DirtySlots lists, sorted, the slots that a run may have modified, even if the state does not
	// show it.
	DirtySlots []string `json:"dirtySlots,omitempty"`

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
	// FinishedRuns counts all runs that have finished.
	FinishedRuns int `json:"finishedRuns,omitempty"`

	// Applied is the digest of the applied configuration. It is empty after an unsuccessful run.
	Applied string `json:"applied,omitempty"`
	// Failures counts consecutive failed runs. The next attempt is due at RetryAt.
	Failures int       `json:"failures,omitempty"`
	RetryAt  time.Time `json:"retryAt,omitzero"`
	// Hold keeps a configuration from being applied again after a user has canceled its run.
	Hold *Hold `json:"hold,omitempty"`
	// Approval allows one blocked plan to run; see [tofu.Guard].
	Approval *cloudv1.Approval `json:"approval,omitempty"`
	// Drift is the result of the most recent drift check.
	Drift *DriftCheck `json:"drift,omitempty"`
}

// ProvisionedMachine is a machine created by a provider.
type ProvisionedMachine struct {
	Slot string `json:"slot"`
	// ID is assigned by the provider.
	ID      string `json:"id"`
	Address string `json:"address,omitempty"`
	// Fingerprint identifies the provider config that the machine was created from.
	Fingerprint string `json:"fingerprint,omitempty"`
	// Tainted is true if creation failed partway. The next run replaces the machine.
	Tainted bool `json:"tainted,omitempty"`
}

// Run describes a started run. See [Spec] for the fields they share.
type Run struct {
	ID        string            `json:"id"`
	Trigger   string            `json:"trigger"`
	Destroy   bool              `json:"destroy,omitempty"`
	Partial   bool              `json:"partial,omitempty"`
	Addresses map[string]string `json:"addresses,omitempty"`
	// ProjectionCurrent is true if the record reflected the current state when the run started.
	ProjectionCurrent bool     `json:"projectionCurrent,omitempty"`
	ImportSlots       []string `json:"importSlots,omitempty"`
	// DirtySlots lists the slots that the run added to [Record.DirtySlots].
	DirtySlots []string      `json:"dirtySlots,omitempty"`
	Digest     string        `json:"digest"`
	Credential []byte        `json:"credential"` // SHA-256
	Started    time.Time     `json:"started"`
	Deadline   time.Time     `json:"deadline"`
	Grace      time.Duration `json:"grace"`
	// LogOffset is the number of bytes of the log file that have been stored.
	LogOffset int64 `json:"logOffset,omitempty"`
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
	// KnownDrift lists the drift that was known when the run started.
	KnownDrift []string `json:"knownDrift,omitempty"`
}

// StateInfo describes a stored state version.
type StateInfo struct {
	// Version starts at 1 and increases with every write.
	Version  int64     `json:"version"`
	Serial   int64     `json:"serial"`
	Lineage  string    `json:"lineage"`
	MD5      string    `json:"md5"`
	Run      string    `json:"run"`
	StoredAt time.Time `json:"storedAt"`
	Size     int64     `json:"size,omitempty"`
	// RestoredFrom is the version that this one is a restored copy of.
	RestoredFrom int64 `json:"restoredFrom,omitempty"`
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
	// Acquired is true after an explicit LOCK request. Otherwise the lock is only reserved for the
	// run.
	Acquired bool `json:"acquired,omitempty"`
}

// ReadRecord returns a tenant's record, or an empty record if none is stored.
func ReadRecord(r store.Reader, uid string) (*Record, error) {
	rec, err := applyRecord.Read(r, uid)
	if err != nil {
		return nil, err
	}
	rec.UID = uid
	return &rec, nil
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

func (rec *Record) write(tx store.Tx) error { return applyRecord.Write(tx, rec.UID, *rec) }

// isRunning reports whether the run with the given ID has started and is not yet settled.
func (rec *Record) isRunning(id string) bool { return rec.Run != nil && rec.Run.ID == id }

func (rec *Record) isQueued(id string) bool { return rec.Queued != nil && rec.Queued.ID == id }

func (rec *Record) isCanceled(id string) bool { return rec.Hold != nil && rec.Hold.Run == id }

// stateVersion returns the current state version, or zero if there is none.
func (rec *Record) stateVersion() int64 {
	if rec.State == nil {
		return 0
	}
	return rec.State.Version
}

// HasSlot reports whether the state contains a configuration or a machine for the slot.
func (rec *Record) HasSlot(slot string) bool {
	return slices.Contains(rec.Slots, slot) || slices.ContainsFunc(rec.Provisioned, func(m ProvisionedMachine) bool { return m.Slot == slot })
}

// markDirty adds slots to [Record.DirtySlots].
func (rec *Record) markDirty(slots []string) {
	rec.DirtySlots = append(rec.DirtySlots, slots...)
	slices.Sort(rec.DirtySlots)
	rec.DirtySlots = slices.Compact(rec.DirtySlots)
}

// clearDirty removes from [Record.DirtySlots] those of the given slots that are not in the state.
func (rec *Record) clearDirty(slots []string) {
	rec.DirtySlots = slices.DeleteFunc(rec.DirtySlots, func(slot string) bool {
		return slices.Contains(slots, slot) && !rec.HasSlot(slot)
	})
}

// ForgetSlot stops tracking a slot whose machine has been released.
func ForgetSlot(tx store.Tx, uid, slot string) error {
	isSlot := func(s string) bool { return s == slot }
	return applyRecord.Update(tx, uid, func(rec *Record) {
		rec.Slots = slices.DeleteFunc(rec.Slots, isSlot)
		rec.DirtySlots = slices.DeleteFunc(rec.DirtySlots, isSlot)
	})
}

// ForgetAllSlots is like [ForgetSlot] for every slot of a deleted tenant.
func ForgetAllSlots(tx store.Tx, t *cloud.Tenant) error {
	return applyRecord.Update(tx, t.UID, func(rec *Record) {
		rec.Tenant = t.Name
		rec.Slots, rec.DirtySlots = nil, nil
	})
}

// MarkDirty adds a slot to [Record.DirtySlots], so that the next run looks for its leftover resources.
func MarkDirty(tx store.Tx, uid, slot string) error {
	return applyRecord.Update(tx, uid, func(rec *Record) { rec.markDirty([]string{slot}) })
}
