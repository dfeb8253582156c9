package migration

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

// Request is the stored request of a migration to this host.
type Request struct {
	metalv1.MigrationSpec
	// Attempt counts the restarts after a failure.
	Attempt int `json:"attempt"`
}

// Progress is the stored state of one attempt.
type Progress struct {
	// Step is the current step. It is recorded before the step starts.
	Step      Step               `json:"step"`
	Live      bool               `json:"live,omitempty"`
	Transfers []metalv1.Transfer `json:"transfers,omitempty"`
	// Snapshot is the source's latest snapshot. ResumeToken marks how much of it this host has stored.
	Snapshot    *metalv1.SourceSnapshot `json:"snapshot,omitempty"`
	ResumeToken string                  `json:"resume_token,omitempty"`
	// Bytes is the total size of the files in all disk snapshots so far, beyond the sizes of the volumes.
	Bytes int64 `json:"bytes,omitempty"`
	// Volumes are those of the VM that are not shared. Each has its own reservation.
	Volumes []vm.Attachment `json:"volumes,omitempty"`
	// SharedBootDisk is set if the boot disk is not copied.
	SharedBootDisk bool `json:"shared_boot_disk,omitempty"`

	// Imported is set once the source is locked and the VM has a record here.
	Imported bool `json:"imported,omitempty"`
	// StoppedAt is set once the source may have stopped the guest.
	StoppedAt *time.Time `json:"stopped_at,omitempty"`
	// Committed is set once the guest may have run here.
	Committed  bool   `json:"committed,omitempty"`
	DowntimeMS *int64 `json:"downtime_ms,omitempty"`

	Aborted bool `json:"aborted,omitempty"`
	// Force is set when an operator has declared the source lost.
	Force bool `json:"force,omitempty"`
	// Failure is why the migration was rolled back.
	Failure *metalv1.Fault `json:"failure,omitempty"`
	// Retry is set while the step keeps failing.
	Retry *Retry `json:"retry,omitempty"`
}

// Retry describes a step that has failed and will be repeated.
type Retry struct {
	metalv1.Fault
	Since time.Time `json:"since"`
}

// Record is a stored migration to this host.
type Record = store.Resource[Request, Progress]

// Records is the store type of migrations to this host. A record's name is the migration ID.
var Records = store.Type[Request, Progress]{Kind: store.Kind{Name: "migration", Version: 1}}

// Peer is the source, as one attempt of a migration sees it. See [Source] for the requests.
type Peer interface {
	Lock(ctx context.Context, lock metalv1.SourceLock) (*metalv1.SourceVM, error)
	Snapshot(ctx context.Context, received int) (*metalv1.SourceSnapshot, error)
	Stop(ctx context.Context, received int) (*metalv1.SourceSnapshot, error)
	Start(ctx context.Context) error
	Destroy(ctx context.Context) error
	Unlock(ctx context.Context) error
	// ReceiveFiles durably stores a snapshot's files in dir. It periodically calls stored with a
	// resume token and the number of bytes that have become durable since the last call.
	ReceiveFiles(ctx context.Context, req metalv1.StreamRequest, files []metalv1.SourceFile, dir string, stored func(token string, bytes int64) error) error
	// ReceiveLive loads the running guest into the VM's incoming process. It succeeds only if the
	// source has recorded the handover, and returns for how long the guest has been paused.
	ReceiveLive(ctx context.Context, req metalv1.StreamRequest, progress func(sent, total int64)) (time.Duration, error)
}

// Disks stores arriving disks, along with the volumes of their VMs. See storage.Disks for the contract.
type Disks interface {
	Stage(ctx context.Context, id string, bytes int64) (dir string, err error)
	Install(ctx context.Context, id string, base image.Files, live bool) error
}

// Images stores arriving images. See library.Library for the contract.
type Images interface {
	Check(spec metalv1.ImageSpec) error
	Export(spec metalv1.ImageSpec) (paths []string)
	Import(spec metalv1.ImageSpec, dir, prefix string) error
	Ensure(ctx context.Context, spec metalv1.ImageSpec, user string) (image.Files, error)
}

// DestinationConfig configures a Destination. All fields are required.
type DestinationConfig struct {
	Store  store.Store
	Host   vm.Host
	Disks  Disks
	Images Images
	// Peer returns the source of a migration.
	Peer func(id string, req Request) Peer
	// CheckHardware returns vm.ErrConflict if this host cannot run the VM.
	CheckHardware func(ctx context.Context, hw vm.Hardware, live bool) error
	// CheckNetwork returns why this host cannot carry the traffic of the VM, or nil.
	CheckNetwork func(metalv1.NetworkSpec) error
	// CheckBridges does the same for its bridged interfaces.
	CheckBridges func([]metalv1.BridgedNIC) error
	// CheckConnected returns an error unless the host forwards the frames of the process in a slot.
	CheckConnected func(slot int, nics []metalv1.BridgedNIC) error
	// CheckSharedDisks returns vm.ErrStorageUnavailable or vm.ErrVolumeUnusable unless this host can open the disks.
	// It is called only if there are any.
	CheckSharedDisks func(ctx context.Context, disks []vm.SharedDisk) error
	// HasVolume reports whether this host has data of a volume, even without a record.
	HasVolume func(id string) bool
	// Wait is how long a step waits for the VM controller before it records what it is waiting for.
	Wait   time.Duration
	Now    func() time.Time
	Logger *slog.Logger
}

// Destination stores and drives the migrations to this host. Its methods return once a request is
// durable. They return ErrNotFound and the errors of package vm.
type Destination struct {
	DestinationConfig
	// interrupts maps migration IDs to functions that cancel their current step.
	interrupts sync.Map
}

// NewDestination returns a Destination.
func NewDestination(c DestinationConfig) *Destination { return &Destination{DestinationConfig: c} }

// Create stores a migration. Repeating the request replaces the grant and, if the migration has failed,
// restarts it.
func (d *Destination) Create(ctx context.Context, id string, spec metalv1.MigrationSpec) (*metalv1.Migration, error) {
	spec = canonical(spec)
	if errs := validate(id, spec); len(errs) > 0 {
		return nil, &vm.InvalidError{Errors: errs}
	}
	total, err := d.Host.Total(ctx)
	if err != nil {
		return nil, fmt.Errorf("get host capacity: %w", err)
	}
	var r *Record
	err = d.Store.Update(ctx, func(tx store.Tx) (err error) {
		r, err = get(tx, Records, id)
		if errors.Is(err, ErrNotFound) {
			r = &Record{Name: id, Spec: Request{MigrationSpec: spec}}
			return cmp.Or(begin(tx, total, r), Records.Create(tx, r))
		}
		if err != nil {
			return err
		}
		r.Spec.Grant = spec.Grant
		if !reflect.DeepEqual(r.Spec.MigrationSpec, spec) {
			return conflictf("migration %s already exists with a different request; use a new ID", id)
		}
		if r.Status.Step == StepRolledBack && !r.Status.Aborted {
			r.Spec.Attempt++
			if err := begin(tx, total, r); err != nil {
				return err
			}
		}
		return Records.Update(tx, r)
	})
	return viewOf(r, err)
}

func canonical(spec metalv1.MigrationSpec) metalv1.MigrationSpec {
	spec.Mode = cmp.Or(spec.Mode, metalv1.MigrationCold)
	spec.Source = strings.TrimSuffix(spec.Source, "/")
	spec.Resize = cmp.Or(spec.Resize, &metalv1.Resize{})
	return spec
}

// ValidateSource validates the URL of another host's coordination API.
func ValidateSource(source string, at *field.Path) field.ErrorList {
	if u, err := url.Parse(source); err != nil || u.Hostname() == "" || u.Port() == "" || source != "https://"+u.Host {
		return field.ErrorList{field.Invalid(at, field.OmitValueType{}, "must have the form https://HOST:PORT, where PORT is usually 9001")}
	}
	return nil
}

func validate(id string, spec metalv1.MigrationSpec) field.ErrorList {
	errs := append(vm.ValidateID(id, field.NewPath("id")), vm.ValidateID(spec.VirtualMachineID, field.NewPath("virtual_machine_id"))...)
	errs = append(errs, ValidateSource(spec.Source, field.NewPath("source"))...)
	modes := []metalv1.MigrationMode{metalv1.MigrationCold, metalv1.MigrationLive}
	if !slices.Contains(modes, spec.Mode) {
		errs = append(errs, field.NotSupported(field.NewPath("mode"), spec.Mode, modes))
	}
	if len(spec.Grant) > maxGrantBytes {
		errs = append(errs, field.TooLong(field.NewPath("grant"), "", maxGrantBytes))
	}
	errs = append(errs, validateLimits(spec.ThroughputMiBps, spec.TimeoutSeconds)...)
	return append(errs, vm.ValidateResize(*spec.Resize, field.NewPath("resize"))...)
}

// begin resets r to its first step, after the checks that need nothing from the source.
func begin(tx store.Tx, total metalv1.Capacity, r *Record) error {
	id := r.Spec.VirtualMachineID
	others, _, err := Records.List(tx, store.Query{Kind: Records.Kind.Name})
	if err != nil {
		return fmt.Errorf("list migrations: %w", err)
	}
	for _, other := range others {
		if other.Spec.VirtualMachineID == id && !other.Status.Step.ended() {
			return conflictf("migration %s is already moving virtual machine %s to this host", other.Name, id)
		}
	}
	// The VM's size is not known yet, so check that at least its smallest possible size fits.
	atLeast := &vm.Record{}
	atLeast.Spec.MemoryMiB = cmp.Or(r.Spec.Resize.MemoryMiB, metalv1.MinMemoryMiB)
	atLeast.Spec.DiskMiB = cmp.Or(r.Spec.Resize.DiskMiB, metalv1.MinDiskMiB)
	r.Status = Progress{Step: StepLock, Live: r.Spec.Mode == metalv1.MigrationLive}
	return cmp.Or(vm.CheckAbsent(tx, id), vm.Admit(tx, total, atLeast))
}

// Get returns a migration.
func (d *Destination) Get(ctx context.Context, id string) (*metalv1.Migration, error) {
	return viewOf(load(ctx, d.Store, Records, id))
}

// Finish requests the destruction of the source's copy. The migration must be ready. With force, the
// migration completes even if the source is unreachable, and an abort that is waiting for the source is
// overridden.
func (d *Destination) Finish(ctx context.Context, id string, force bool) (*metalv1.Migration, error) {
	return d.request(ctx, id, force, func(tx store.Tx, r *Record) error {
		p := &r.Status
		copyDeleted := p.Step == StepRemove || p.Step == StepUnlock || p.Step == StepRolledBack
		canForce := force && p.Committed && !copyDeleted
		switch {
		case p.Step == StepDestroy || p.Step == StepCompleted:
			return nil
		case p.Step == StepReady || canForce:
			p.Step = StepDestroy
			p.Aborted = false
			p.Retry = nil
			return vm.SetHold(tx, r.Spec.VirtualMachineID, vm.HoldNone)
		case p.Aborted:
			return conflictf("cannot finish migration %s: it was aborted", id)
		}
		return conflictf("cannot finish migration %s: it is %s, not ready", id, view(r).Status)
	})
}

// Abort requests a rollback, unless the migration is being finished. With force, the rollback
// completes even if the source is unreachable.
func (d *Destination) Abort(ctx context.Context, id string, force bool) (*metalv1.Migration, error) {
	return d.abort(ctx, id, force, false)
}

// Cancel is like Abort, but returns vm.ErrConflict instead of discarding what the guest may have
// written on this host.
func (d *Destination) Cancel(ctx context.Context, id string, force bool) (*metalv1.Migration, error) {
	return d.abort(ctx, id, force, true)
}

func (d *Destination) abort(ctx context.Context, id string, force, keepWrites bool) (*metalv1.Migration, error) {
	return d.request(headroom.Allow(ctx), id, force, func(tx store.Tx, r *Record) error {
		if s := r.Status.Step; s == StepDestroy || s == StepCompleted {
			return conflictf("cannot abort migration %s: it was finished", id)
		}
		if keepWrites && r.Status.Committed && !r.Status.Aborted {
			return conflictf("cannot abort migration %s without losing writes: the guest may have run on this host", id)
		}
		r.Status.Aborted = true
		if r.Status.Step.rollingBack() {
			return nil
		}
		return rollBack(tx, r)
	})
}

// request applies f to a record, and sets its Force flag if force is true. If the step or the flag has
// changed, it interrupts the step in progress.
func (d *Destination) request(ctx context.Context, id string, force bool, f func(store.Tx, *Record) error) (*metalv1.Migration, error) {
	var r *Record
	var changed bool
	err := d.Store.Update(ctx, func(tx store.Tx) (err error) {
		if r, err = get(tx, Records, id); err != nil {
			return err
		}
		before := r.Status
		if err := f(tx, r); err != nil {
			return err
		}
		r.Status.Force = r.Status.Force || force
		changed = r.Status.Step != before.Step || r.Status.Force != before.Force
		return Records.Update(tx, r)
	})
	if interrupt, ok := d.interrupts.Load(id); ok && err == nil && changed {
		interrupt.(context.CancelFunc)()
	}
	return viewOf(r, err)
}

// rollBack starts the rollback. If the guest may have run here, this host has its latest data, so
// the local copy is kept until the source has taken the VM back. Otherwise it is deleted at once.
func rollBack(tx store.Tx, r *Record) error {
	p := &r.Status
	p.Step = StepRestore
	p.Retry = nil
	switch {
	case p.Committed:
		p.Step = StepHalt
		return vm.SetHold(tx, r.Spec.VirtualMachineID, vm.HoldKilled)
	case p.Imported:
		return deleteVM(tx, r.Spec.VirtualMachineID)
	}
	return nil
}

func viewOf(r *Record, err error) (*metalv1.Migration, error) {
	if err != nil {
		return nil, err
	}
	return view(r), nil
}

func view(r *Record) *metalv1.Migration {
	p := r.Status
	m := &metalv1.Migration{
		ID: r.Name, VirtualMachineID: r.Spec.VirtualMachineID, Mode: metalv1.MigrationCold, Status: metalv1.MigrationRunning, Phase: p.phase(),
		Transfers: append([]metalv1.Transfer{}, p.Transfers...), Error: p.Failure, DowntimeMS: p.DowntimeMS,
		GuestShutDown: !p.Live && p.StoppedAt != nil,
	}
	if p.Live {
		m.Mode = metalv1.MigrationLive
	}
	switch {
	case p.Retry != nil && p.Failure != nil:
		m.Error = &metalv1.Fault{Code: p.Failure.Code, Reason: p.Failure.Reason, Message: p.Failure.Message + "; rollback: " + p.Retry.Message}
	case p.Retry != nil:
		m.Error = &p.Retry.Fault
	case p.Step == StepReady:
		m.Status = metalv1.MigrationReady
	case p.Step == StepCompleted:
		m.Status = metalv1.MigrationCompleted
	case p.Step == StepRolledBack && p.Aborted:
		m.Status = metalv1.MigrationAborted
	case p.Step == StepRolledBack:
		m.Status = metalv1.MigrationFailed
	}
	return m
}
