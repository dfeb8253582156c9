package migration

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"sync"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
)

// Ref identifies a migration in a request to its source.
type Ref struct {
	ID string `json:"-"`
	VM string `json:"vm"`
	// Destination is the common name of the caller's certificate.
	Destination string `json:"destination"`
	// Attempt counts the restarts of a failed migration. It lets the source reject delayed requests from
	// earlier attempts.
	Attempt int `json:"attempt"`
}

// restarts reports whether r is a later attempt of the same migration as previous.
func (r Ref) restarts(previous Ref) bool {
	return r.Destination == previous.Destination && r.VM == previous.VM && r.Attempt > previous.Attempt
}

// SourceState is the state of a migration on its source.
type SourceState string

// Source states. An attempt passes through them in this order, skipping some.
const (
	Locked    SourceState = "locked"    // the guest keeps running
	Sending   SourceState = "sending"   // a live transfer controls the guest
	Sent      SourceState = "sent"      // the guest is paused, and the destination may run it
	Stopped   SourceState = "stopped"   // the guest is stopping, after which the destination may run it
	Restored  SourceState = "restored"  // the guest runs here again
	Released  SourceState = "released"  // the VM is unlocked
	Destroyed SourceState = "destroyed" // the VM is deleted
)

// handedOver reports whether the destination may be running the guest.
func (s SourceState) handedOver() bool { return s == Sent || s == Stopped }
func (s SourceState) ended() bool      { return s == Released || s == Destroyed }

// SourceStatus is the stored progress of a migration on its source.
type SourceStatus struct {
	State SourceState `json:"state"`
	// StartedAt identifies the process that was described to the destination.
	StartedAt *time.Time `json:"started_at,omitempty"`
	// Snapshot is the latest snapshot, and Paths are its files. Layers is the number of disk layers,
	// which come first in Paths.
	Snapshot metalv1.SourceSnapshot `json:"snapshot"`
	Paths    []string               `json:"paths,omitempty"`
	Layers   int                    `json:"layers,omitempty"`
	// Final is set if Snapshot was taken after the VM stopped, so that no other will follow.
	Final bool `json:"final,omitempty"`
	// Received lists the layers that the destination has acknowledged.
	Received []string `json:"received,omitempty"`
}

// SourceRecord is a stored migration from this host.
type SourceRecord = store.Resource[Ref, SourceStatus]

// neverLocked reports whether r records only that the migration was withdrawn before it began here.
func neverLocked(r *SourceRecord) bool { return r.Spec.VM == "" }

// SourceRecords is the store type of migrations from this host. A record's name is the migration ID.
var SourceRecords = store.Type[Ref, SourceStatus]{Kind: store.Kind{Name: "migration-source", Version: 1}}

// Sender serves transfers to destinations. A migration has at most one transfer at a time.
type Sender interface {
	// Describe returns the names and sizes of files.
	Describe(paths []string) (metalv1.SourceSnapshot, error)
	// OfferFiles prepares to send files.
	OfferFiles(ref Ref, req metalv1.StreamRequest, paths []string) metalv1.Stream
	// OfferLive prepares to send the running guest. The transfer calls begin before it touches the
	// process, and commit before it reports to the destination that the guest is complete.
	OfferLive(ref Ref, req metalv1.StreamRequest, begin, commit func(context.Context) error) metalv1.Stream
	// Active reports whether a transfer is on offer or in progress.
	Active(id string) bool
	// Cancel ends a migration's transfer, if any, and waits for it.
	Cancel(id string)
}

// SourceConfig configures a Source. All fields are required.
type SourceConfig struct {
	Store  store.Store
	Sender Sender
	// ExportDisk, ExportImage and CancelLive are the methods of the storage, the image library and
	// the hypervisor. ExportDisk must take the VM's lock.
	ExportDisk  func(ctx context.Context, id string, seal bool) (layers, others []string, err error)
	ExportImage func(spec metalv1.ImageSpec) (paths []string)
	CancelLive  func(ctx context.Context, id string) error
	// ReclaimState gives a stopped VM with a shared boot disk the changes to its TPM and UEFI variables that the destination has saved.
	ReclaimState func(ctx context.Context, id string) error
	// DiskFault returns why guests cannot write to the host's disk, or nil. Its text must be safe to show to clients.
	DiskFault func() error
	// CheckGrant returns an error unless text allows the migration.
	CheckGrant func(r store.Reader, text string, want token.MigrationGrant) error
	// Wait is how long a request waits for the VM controller before it returns ErrPending.
	Wait   time.Duration
	Now    func() time.Time
	Logger *slog.Logger
}

// Source serves the requests of destinations. Its methods are idempotent, and safe against requests
// that arrive late. They return ErrNotFound, ErrForbidden, ErrPending and the errors of package vm.
type Source struct {
	SourceConfig
	// contacts maps migration IDs to the time of their last request or transfer.
	contacts sync.Map
}

// NewSource returns a Source.
func NewSource(c SourceConfig) *Source { return &Source{SourceConfig: c} }

// SourceController names the source's controller.
const SourceController = "migration-source"

// Controller returns the registration for the reconcile manager. Its keys are migration IDs.
func (s *Source) Controller() reconcile.Controller {
	return reconcile.Controller{
		Name: SourceController, Sources: []reconcile.Source{{Query: store.Query{Kind: SourceRecords.Kind.Name}}},
		Reconciler: s, Workers: 4, BackoffMax: time.Minute,
	}
}

// get returns the record of the caller's migration. It also notes the time of this contact, which
// renews the lease.
func (s *Source) get(v store.Reader, ref Ref) (*SourceRecord, error) {
	r, err := get(v, SourceRecords, ref.ID)
	switch {
	case err != nil:
		return nil, err
	case neverLocked(r):
		return nil, ErrNotFound
	case r.Spec.Destination != ref.Destination:
		return nil, ErrForbidden
	case r.Spec.VM != ref.VM:
		return nil, conflictf("migration %s moves virtual machine %s, not %s", ref.ID, r.Spec.VM, ref.VM)
	case r.Spec.Attempt != ref.Attempt:
		return nil, conflictf("migration %s is at attempt %d, not %d", ref.ID, r.Spec.Attempt, ref.Attempt)
	}
	s.contacts.Store(ref.ID, s.Now())
	return r, nil
}

func (s *Source) load(ctx context.Context, ref Ref) (r *SourceRecord, err error) {
	err = s.Store.View(ctx, func(v store.Reader) error {
		r, err = s.get(v, ref)
		return err
	})
	return r, err
}

// update applies f to the record of the caller's migration.
func (s *Source) update(ctx context.Context, ref Ref, f func(tx store.Tx, st *SourceStatus) error) (r *SourceRecord, err error) {
	var before SourceState
	err = s.Store.Update(headroom.Allow(ctx), func(tx store.Tx) error {
		if r, err = s.get(tx, ref); err != nil {
			return err
		}
		before = r.Status.State
		if err := f(tx, &r.Status); err != nil {
			return err
		}
		return SourceRecords.Update(tx, r)
	})
	if err == nil && r.Status.State != before {
		s.Logger.InfoContext(ctx, "migration source changed state", "migration", ref.ID, "vm", ref.VM, "state", r.Status.State)
	}
	return r, err
}

// advance moves from one state to the next and sets the VM's hold.
func (s *Source) advance(ctx context.Context, ref Ref, from, to SourceState, hold vm.Hold) error {
	_, err := s.update(ctx, ref, func(tx store.Tx, st *SourceStatus) error {
		if st.State != from {
			return wrongState(st.State)
		}
		st.State = to
		return vm.SetHold(tx, ref.VM, hold)
	})
	return err
}

func wrongState(s SourceState) error {
	if s == Released {
		return conflictf("the source has released the virtual machine: the migration was rolled back, expired or was aborted by force")
	}
	return conflictf("the request is not allowed while the source is %s", s)
}

// Lock locks the VM for the caller and describes it.
func (s *Source) Lock(ctx context.Context, ref Ref, lock metalv1.SourceLock) (out *metalv1.SourceVM, err error) {
	if errs := vm.ValidateID(ref.ID, field.NewPath("id")); len(errs) > 0 {
		return nil, &vm.InvalidError{Errors: errs}
	}
	diskFault := s.DiskFault()
	var export vm.Export
	err = s.Store.Update(headroom.Allow(ctx), func(tx store.Tx) error {
		machine, err := s.lock(tx, ref, lock.Grant)
		if err != nil {
			return err
		}
		export = vm.ExportOf(machine)
		hasGuest := machine.Status.Checkpoint.Process != nil && vm.PowerState(machine) != metalv1.StateStopped
		if hasGuest && diskFault != nil {
			export.ShutdownFault = diskFault.Error()
		}
		return export.AddVolumeManifests(tx)
	})
	if err != nil {
		return nil, err
	}
	out = &metalv1.SourceVM{}
	if out.VM, err = json.Marshal(export); err != nil {
		return nil, fmt.Errorf("encode VM %s: %w", ref.VM, err)
	}
	if out.Image, err = s.describeImages(export.Spec); err != nil {
		return nil, fmt.Errorf("describe image files: %w", err)
	}
	return out, nil
}

func (s *Source) lock(tx store.Tx, ref Ref, grant string) (*vm.Record, error) {
	r, err := get(tx, SourceRecords, ref.ID)
	switch {
	case errors.Is(err, ErrNotFound):
		r = &SourceRecord{Name: ref.ID}
	case err != nil:
		return nil, err
	case neverLocked(r):
		return nil, conflictf("migration %s was withdrawn; use a new ID", ref.ID)
	case r.Spec.Destination != ref.Destination && r.Status.State.ended():
		// Another host is reusing the ID.
	case ref.restarts(r.Spec) && r.Status.State.abandonable():
		// The destination has started over, possibly without being able to unlock the VM.
		if err := release(tx, r); err != nil {
			return nil, err
		}
	default:
		if _, err := s.get(tx, ref); err != nil {
			return nil, err
		}
		if r.Status.State.ended() {
			return nil, conflictf("migration %s has ended; use a new ID", ref.ID)
		}
		return vm.Get(tx, ref.VM)
	}
	if err := s.CheckGrant(tx, grant, token.MigrationGrant{Migration: ref.ID, VM: ref.VM, Destination: ref.Destination}); err != nil {
		return nil, err
	}
	machine, err := vm.LockSource(tx, ref.VM, ref.ID)
	if err != nil {
		return nil, err
	}
	s.contacts.Store(ref.ID, s.Now())
	r.Spec = ref
	r.Status = SourceStatus{State: Locked, StartedAt: machine.Status.StartedAt}
	if r.Revision == 0 {
		return machine, SourceRecords.Create(tx, r)
	}
	return machine, SourceRecords.Update(tx, r)
}

// abandonable reports whether the VM can be unlocked without the destination's consent.
func (s SourceState) abandonable() bool { return s == Locked || s == Restored || s == Released }

func release(tx store.Tx, r *SourceRecord) error {
	if r.Status.State == Released {
		return nil
	}
	r.Status = SourceStatus{State: Released}
	return vm.Unlock(tx, r.Spec.VM)
}

var resumeToken = regexp.MustCompile(`^([0-9]{1,4}:[0-9]{1,18})?$`)

// ValidateStream returns a *vm.InvalidError if req is malformed.
func ValidateStream(req metalv1.StreamRequest) error {
	errs := validateLimits(req.ThroughputMiBps, req.TimeoutSeconds)
	errs = append(errs, vm.ValidateRange(field.NewPath("volumes"), int64(req.Volumes), 0, metalv1.MaxVolumes)...)
	if !resumeToken.MatchString(req.ResumeToken) {
		errs = append(errs, field.Invalid(field.NewPath("resume_token"), field.OmitValueType{}, "must have the form FILE:OFFSET"))
	}
	if len(errs) > 0 {
		return &vm.InvalidError{Errors: errs}
	}
	return nil
}

// Stream offers the base image, the latest snapshot or the running guest on the stream port.
func (s *Source) Stream(ctx context.Context, ref Ref, req metalv1.StreamRequest) (*metalv1.Stream, error) {
	if err := ValidateStream(req); err != nil {
		return nil, err
	}
	r, err := s.load(ctx, ref)
	if err != nil {
		return nil, err
	}
	st := r.Status
	if req.Live || st.State != Stopped {
		if err := st.expect(Locked); err != nil {
			return nil, err
		}
	}
	switch latest := st.Snapshot.Sequence; {
	case req.Live && req.Sequence == latest+1:
		begin := func(ctx context.Context) error { return s.beginLive(ctx, ref, st) }
		commit := func(ctx context.Context) error { return s.commitLive(ctx, ref) }
		return new(s.Sender.OfferLive(ref, req, begin, commit)), nil
	case !req.Live && req.Sequence == 0: // sequence 0 is the base image
		machine, err := vm.Load(ctx, s.Store, ref.VM)
		if err != nil {
			return nil, err
		}
		st.Paths, _ = s.imageFiles(machine.Spec)
	case req.Live || req.Sequence != latest:
		return nil, conflictf("sequence is %d, but the latest snapshot is %d", req.Sequence, latest)
	}
	return new(s.Sender.OfferFiles(ref, req, st.Paths)), nil
}

// beginLive stops the VM controller from managing the process. It then checks that only the guest's
// memory and the disk's top layer remain to be sent.
func (s *Source) beginLive(ctx context.Context, ref Ref, st SourceStatus) error {
	if err := s.advance(ctx, ref, Locked, Sending, vm.HoldSending); err != nil {
		return err
	}
	machine, err := awaitHold(ctx, s.Store, s.Wait, ref.VM, "become ready")
	if err != nil {
		return err
	}
	startedAt := machine.Status.StartedAt
	sameProcess := startedAt != nil && st.StartedAt != nil && startedAt.Equal(*st.StartedAt)
	if !sameProcess {
		return conflictf("the virtual machine stopped or restarted during the migration")
	}
	layers, _, err := s.ExportDisk(ctx, ref.VM, false)
	// Expect the acknowledged layers, the layers of the latest snapshot, and the top layer of a local boot disk.
	expected := len(st.Received) + st.Layers
	if machine.Spec.StoragePool == "" {
		expected++
	}
	if err == nil && len(layers) != expected {
		err = conflictf("the disk has layers that are in no snapshot")
	}
	return err
}

// commitLive records the handover, and waits until this host no longer routes the VM's addresses.
func (s *Source) commitLive(ctx context.Context, ref Ref) error {
	if err := s.advance(ctx, ref, Sending, Sent, vm.HoldSent); err != nil {
		return err
	}
	_, err := awaitHold(ctx, s.Store, s.Wait, ref.VM, "release its addresses")
	return err
}

// Start returns the VM to its desired state. The caller asserts that its own copy is not running.
func (s *Source) Start(ctx context.Context, ref Ref) error {
	r, err := s.load(ctx, ref)
	if err != nil {
		return err
	}
	s.Sender.Cancel(ref.ID)
	if st := r.Status.State; st == Sending || st == Sent {
		if err := s.CancelLive(ctx, ref.VM); err != nil {
			return fmt.Errorf("cancel the live transfer: %w", err)
		}
	}
	if r.Status.State == Stopped {
		if err := s.ReclaimState(ctx, ref.VM); err != nil {
			return fmt.Errorf("take back the TPM and the UEFI variables: %w", err)
		}
	}
	_, err = s.update(ctx, ref, func(tx store.Tx, st *SourceStatus) error {
		switch st.State {
		case Released:
			return nil
		case Destroyed:
			return wrongState(st.State)
		case Sending, Sent:
			// If a live transfer began after r was loaded, CancelLive was skipped above.
			if r.Status.State == Locked {
				return rejectf(ErrPending, "waiting for the live transfer to end")
			}
		}
		*st = SourceStatus{State: Restored}
		return vm.SetHold(tx, ref.VM, vm.HoldNone)
	})
	return err
}

// Unlock releases the VM. It returns vm.ErrConflict if the VM was stopped for the migration.
func (s *Source) Unlock(ctx context.Context, ref Ref) error {
	_, err := s.update(ctx, ref, func(tx store.Tx, st *SourceStatus) error {
		if st.State.ended() {
			return nil
		}
		if !st.State.abandonable() {
			return conflictf("the source is %s; start or destroy it first", st.State)
		}
		*st = SourceStatus{State: Released}
		return vm.Unlock(tx, ref.VM)
	})
	if err == nil {
		s.Sender.Cancel(ref.ID)
	}
	return err
}

// Destroy deletes the VM, which must have been stopped for the migration, and waits for its teardown.
func (s *Source) Destroy(ctx context.Context, ref Ref) error {
	_, err := s.update(ctx, ref, func(tx store.Tx, st *SourceStatus) error {
		if st.State == Destroyed {
			return nil
		}
		if !st.State.handedOver() {
			return conflictf("the source is %s and has not handed the guest over, so it has the only complete copy; abort the migration instead", st.State)
		}
		*st = SourceStatus{State: Destroyed}
		return deleteVM(tx, ref.VM)
	})
	if err != nil {
		return err
	}
	s.Sender.Cancel(ref.ID)
	return awaitRemoval(ctx, s.Store, s.Wait, ref.VM, ref.ID)
}

// Force ends a migration without its destination: it destroys the VM if finish is set, and
// otherwise restores and unlocks it.
func (s *Source) Force(ctx context.Context, id string, finish bool) (*metalv1.Migration, error) {
	r, err := load(ctx, s.Store, SourceRecords, id)
	if err != nil {
		return nil, err
	}
	ref := r.Spec
	ref.ID = id
	out := &metalv1.Migration{ID: id, VirtualMachineID: ref.VM, Status: metalv1.MigrationCompleted, Transfers: []metalv1.Transfer{}}
	if finish {
		return out, s.Destroy(ctx, ref)
	}
	out.Status = metalv1.MigrationAborted
	if err := s.discardStaleGuest(ctx, ref, r.Status.State); err != nil {
		return nil, err
	}
	if err := s.Start(ctx, ref); err != nil {
		return nil, err
	}
	return out, s.Unlock(ctx, ref)
}

// discardStaleGuest kills a guest that was handed over live and has a shared disk. The destination may have changed
// that disk, so the guest must boot again.
func (s *Source) discardStaleGuest(ctx context.Context, ref Ref, state SourceState) error {
	if !state.handedOver() {
		return nil
	}
	machine, err := vm.Load(ctx, s.Store, ref.VM)
	if err != nil || len(vm.SharedDisks(machine)) == 0 || machine.Spec.Hold() == vm.HoldStopped {
		return err
	}
	_, err = s.Stop(ctx, ref, 0)
	return err
}

// Withdraw ends a migration without its destination if that is safe even while the destination runs.
// It returns vm.ErrConflict once the guest has been stopped or is being handed over. It returns
// ErrNotFound if the destination has not locked the VM, and then ensures that it no longer can.
func (s *Source) Withdraw(ctx context.Context, id string) (*metalv1.Migration, error) {
	if len(vm.ValidateID(id, field.NewPath("id"))) > 0 {
		return nil, ErrNotFound
	}
	var r *SourceRecord
	err := s.Store.Update(headroom.Allow(ctx), func(tx store.Tx) (err error) {
		r, err = get(tx, SourceRecords, id)
		switch {
		case errors.Is(err, ErrNotFound):
			r = &SourceRecord{Name: id, Status: SourceStatus{State: Released}}
			return SourceRecords.Create(tx, r)
		case err != nil:
			return err
		case !r.Status.State.abandonable():
			return conflictf("the source is %s, so the guest may have run on the destination", r.Status.State)
		}
		if err := release(tx, r); err != nil {
			return err
		}
		return SourceRecords.Update(tx, r)
	})
	if err != nil {
		return nil, err
	}
	if neverLocked(r) {
		return nil, ErrNotFound
	}
	s.Sender.Cancel(id)
	return &metalv1.Migration{ID: id, VirtualMachineID: r.Spec.VM, Status: metalv1.MigrationAborted, Transfers: []metalv1.Transfer{}}, nil
}

// Reconcile restores a guest whose live transfer has failed, and ends abandoned migrations.
func (s *Source) Reconcile(ctx context.Context, id string) (reconcile.Result, error) {
	r, err := load(ctx, s.Store, SourceRecords, id)
	if errors.Is(err, ErrNotFound) {
		return reconcile.Result{}, nil
	}
	if err != nil {
		return reconcile.Result{}, fmt.Errorf("load migration: %w", err)
	}
	ref := r.Spec
	now := s.Now()
	ref.ID = id
	switch st := r.Status.State; {
	case st.ended():
		s.contacts.Delete(id)
		after, err := expire(ctx, s.Store, SourceRecords.Kind, r.Metadata, now)
		return reconcile.Result{After: after}, err
	case st.handedOver():
		return reconcile.Result{}, nil
	case s.Sender.Active(id):
		s.contacts.Store(id, now)
	case st == Sending:
		if err := s.CancelLive(ctx, ref.VM); err != nil {
			return reconcile.Result{}, fmt.Errorf("cancel the live transfer: %w", err)
		}
		return reconcile.Result{}, s.advance(ctx, ref, Sending, Restored, vm.HoldNone)
	}
	lastContact, _ := s.contacts.LoadOrStore(id, now)
	if now.Sub(lastContact.(time.Time)) < lease {
		return reconcile.Result{After: lease / 15}, nil
	}
	s.Logger.WarnContext(ctx, "migration expired because its destination is unreachable", "migration", id, "vm", ref.VM)
	return reconcile.Result{}, s.Unlock(ctx, ref)
}
