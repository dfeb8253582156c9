package vm

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
)

// Lock marks a VM that belongs to a migration. Clients cannot change a locked VM.
type Lock struct {
	metalv1.VMMigration
	Hold Hold `json:"hold,omitempty"`
	// Process holds the launch parameters for HoldIncoming, which must match the source's process.
	Process *Process `json:"process,omitempty"`
	// KeepVolumes is set if the VM is deleted although the other host may not have its latest data.
	KeepVolumes bool `json:"keep_volumes,omitempty"`
}

// Process holds the launch parameters of a process that can differ from the desired state.
type Process struct {
	metalv1.Compute
	RestartGeneration int64          `json:"restart_generation"`
	BootAddresses     []netip.Prefix `json:"boot_addresses,omitempty"`
}

// Hold overrides a locked VM's desired power state. To control the VM, a migration sets a hold and
// waits for the controller to set [Checkpoint.HoldApplied].
type Hold string

// Holds.
const (
	HoldNone Hold = ""
	// HoldIdle makes the controller ignore the VM, because its disk has not arrived yet.
	HoldIdle Hold = "idle"
	// HoldPaused launches the process without running the guest or routing its addresses.
	HoldPaused Hold = "paused"
	// HoldIncoming is like HoldPaused, but the process waits for the memory of a running guest.
	HoldIncoming Hold = "incoming"
	// HoldSending leaves the process to a live migration: it is not launched, paused or resumed.
	HoldSending Hold = "sending"
	// HoldSent is like HoldSending, but the VM's addresses are no longer routed.
	HoldSent Hold = "sent"
	// HoldStopped shuts the guest down gracefully and removes its network.
	HoldStopped Hold = "stopped"
	// HoldKilled is like HoldStopped, but the guest does not run another instruction.
	HoldKilled Hold = "killed"
)

func (h Hold) arriving() bool { return h == HoldPaused || h == HoldIncoming }
func (h Hold) leaving() bool  { return h == HoldSending || h == HoldSent }

// Stops reports whether the hold requires the VM to have no process.
func (h Hold) Stops() bool { return h == HoldStopped || h == HoldKilled }

// Standby reports whether the host must not route the VM's addresses.
func (h Hold) Standby() bool { return h.arriving() || h == HoldSent }

// Hold returns the VM's hold.
func (d Desired) Hold() Hold {
	if d.Lock == nil {
		return HoldNone
	}
	return d.Lock.Hold
}

// NextProcess returns the parameters of the VM's next launch.
func (d Desired) NextProcess() Process {
	if d.Hold() == HoldIncoming {
		return *d.Lock.Process
	}
	return Process{Compute: d.Compute, RestartGeneration: d.RestartGeneration}
}

// CheckMutable returns ErrConflict if r is being deleted or migrated.
func CheckMutable(r *Record) error {
	if r.Deleting() {
		return conflictf("the virtual machine is being deleted")
	}
	return checkUnlocked(r)
}

func checkUnlocked(r *Record) error {
	if l := r.Spec.Lock; l != nil {
		return conflictf("the virtual machine is locked by migration %s; finish or abort it on its destination host first", l.ID)
	}
	return nil
}

// LockSource locks a VM for a migration to another host. It returns ErrNotFound or ErrConflict.
func LockSource(tx store.Tx, id, migration string) (*Record, error) {
	r, err := Get(tx, id)
	if err != nil {
		return nil, err
	}
	if err := CheckMutable(r); err != nil {
		return nil, err
	}
	if !r.Status.Checkpoint.HasDisk {
		return nil, conflictf("the virtual machine has no disk yet; wait for it, or create the virtual machine on the other host")
	}
	if r.Status.Checkpoint.Frozen {
		return nil, conflictf("the guest's file systems are frozen for a snapshot; try again when it has been taken")
	}
	if AwaitsAddress(r) { // a live migration would claim the address without a probe
		return nil, conflictf("the host has not claimed the new public address %s; wait for that, or change the address back", r.Spec.Network.PublicIPv4)
	}
	if AwaitsCDs(r) { // the guest would find other discs on the destination, without a media change
		return nil, conflictf("a CD is being changed; wait for that, or eject it")
	}
	if err := CheckDisksSettled(r); err != nil {
		return nil, err
	}
	r.Spec.Lock = &Lock{ID: migration, Role: metalv1.RoleSource}
	return r, Records.Update(tx, r)
}

// SetHold changes the hold of a locked VM and clears [Checkpoint.HoldApplied]. It does nothing if the
// VM already has that hold.
func SetHold(tx store.Tx, id string, h Hold) error {
	r, err := Get(tx, id)
	if err != nil || r.Spec.Hold() == h {
		return err
	}
	if r.Spec.Lock == nil {
		return fmt.Errorf("hold VM %s: not locked", id)
	}
	if r.Spec.Hold().Stops() && h == HoldNone {
		r.Status.Checkpoint.ReclaimedAddress = r.Spec.Network.PublicIPv4
	}
	r.Spec.Lock.Hold = h
	r.Status.Checkpoint.HoldApplied = false
	return Records.Update(tx, r)
}

// Unlock removes a VM's lock and hold.
func Unlock(tx store.Tx, id string) error {
	r, err := Get(tx, id)
	if err != nil {
		return err
	}
	r.Spec.Lock = nil
	r.Status.Checkpoint.HoldApplied = false
	return Records.Update(tx, r)
}

// PowerState returns the state that r should be in, ignoring any hold. It differs from the desired
// power state if the guest has powered itself off.
func PowerState(r *Record) metalv1.State {
	if r.Status.poweredOff(r.Spec) {
		return metalv1.StateStopped
	}
	return metalv1.State(r.Spec.Power)
}

// SetPoweredOff records that the guest powered itself off on the host that it came from.
func SetPoweredOff(tx store.Tx, id string) error {
	r, err := Get(tx, id)
	if err != nil {
		return err
	}
	r.Status.Checkpoint.PoweredOff = new(r.Spec.powerMark())
	return Records.Update(tx, r)
}

// ExportVersion is the version of [Export]. Increment it with any change that another version of
// metald could misread.
const ExportVersion = 5

// Export is the part of a VM's record that moves to another host.
type Export struct {
	Version       int       `json:"version"`
	UID           string    `json:"uid"`
	InstalledKeys int64     `json:"installed_keys"`
	Spec          Desired   `json:"spec"`
	Hardware      *Hardware `json:"hardware,omitempty"`
	// Process is nil if the VM has no process, or is about to lose it.
	Process *Process `json:"process,omitempty"`
	// VolumeManifests has the manifests of the VM's volumes by ID.
	VolumeManifests map[string]string `json:"volume_manifests,omitempty"`
	// ShutdownFault, if set, is why the guest could not save its data if the migration shut it down.
	ShutdownFault string `json:"shutdown_fault,omitempty"`
}

// AddVolumeManifests reads the manifests of the VM's volumes into e.
func (e *Export) AddVolumeManifests(v store.Reader) error {
	e.VolumeManifests = map[string]string{}
	for _, a := range e.Spec.Attachments {
		volume, err := GetVolume(v, a.ID)
		if err != nil {
			return fmt.Errorf("read volume %s: %w", a.ID, err)
		}
		e.VolumeManifests[a.ID] = volume.Spec.Manifest
	}
	return nil
}

// ExportOf returns the part of r that moves to another host.
func ExportOf(r *Record) Export {
	cp := r.Status.Checkpoint
	e := Export{Version: ExportVersion, UID: r.UID, InstalledKeys: cp.InstalledKeys, Spec: r.Spec, Hardware: cp.Hardware}
	// The slot and the lock have no meaning on another host.
	e.Spec.Slot = 0
	e.Spec.Lock = nil
	stopping := cp.StopDeadline != nil || PowerState(r) == metalv1.StateStopped
	restarting := r.Status.RestartGeneration < r.Spec.RestartGeneration
	if cp.Process != nil && !stopping && !restarting {
		e.Process = &Process{Compute: *cp.Process, RestartGeneration: r.Status.RestartGeneration, BootAddresses: cp.BootAddresses}
	}
	return e
}

// ParseExport decodes the Export that another host sent. It returns ErrConflict if the export is
// malformed, has another version or has unknown fields.
func ParseExport(data []byte) (Export, error) {
	header := struct{ Version int }{Version: 1} // version 1 has no version field
	if err := json.Unmarshal(data, &header); err != nil {
		return Export{}, conflictf("cannot read the source's virtual machine: %v", err)
	}
	if header.Version != ExportVersion {
		return Export{}, conflictf("the source uses migration format %d, but this host supports only format %d; run the same version of metald on both hosts",
			header.Version, ExportVersion)
	}
	var e Export
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&e); err != nil {
		return Export{}, conflictf("cannot read the source's virtual machine; upgrade metald on this host: %v", err)
	}
	return e, nil
}

// ValidateResize validates the fields of a resize that are set.
func ValidateResize(r metalv1.Resize, at *field.Path) field.ErrorList {
	errs := validateCompute(metalv1.Compute{
		CPUMillicores: cmp.Or(r.CPUMillicores, metalv1.MinCPUMillicores),
		MemoryMiB:     cmp.Or(r.MemoryMiB, metalv1.MinMemoryMiB),
	})
	errs = append(errs, validateDisk(cmp.Or(r.DiskMiB, metalv1.MinDiskMiB), nil)...)
	for _, e := range errs {
		e.Field = at.Child(e.Field).String()
	}
	return errs
}

// Import creates the locked record of a VM that is arriving from another host, and reserves its
// capacity and addresses. It returns an *InvalidError, ErrConflict or ErrInsufficientCapacity.
func Import(tx store.Tx, total metalv1.Capacity, id string, e Export, resize metalv1.Resize, migration string) error {
	lock := &Lock{ID: migration, Role: metalv1.RoleDestination, Hold: HoldIdle, Process: e.Process}
	r, err := importRecord(tx, total, id, e, resize, lock)
	if err != nil {
		return err
	}
	return Records.Update(tx, r)
}

// importRecord is like Import with any lock, but the caller must store the returned record.
func importRecord(tx store.Tx, total metalv1.Capacity, id string, e Export, resize metalv1.Resize, lock *Lock) (*Record, error) {
	spec := e.Spec
	spec.CPUMillicores = cmp.Or(resize.CPUMillicores, spec.CPUMillicores)
	spec.MemoryMiB = cmp.Or(resize.MemoryMiB, spec.MemoryMiB)
	spec.DiskMiB = cmp.Or(resize.DiskMiB, spec.DiskMiB)
	if !equalJSON(spec, e.Spec) {
		spec.Generation++
	}
	errs := validateSpec(spec.VMSpec)
	if spec.DiskMiB < e.Spec.DiskMiB {
		detail := fmt.Sprintf("must be at least the current size of %d MiB", e.Spec.DiskMiB)
		errs = append(errs, field.Invalid(field.NewPath("resize", "disk_mib"), spec.DiskMiB, detail))
	}
	if e.Hardware != nil {
		errs = append(errs, validateDevices(e.Hardware.Devices, spec.Image)...)
	}
	if e.Process != nil {
		errs = append(errs, validateCompute(e.Process.Compute)...)
	}
	for _, disk := range spec.Restore.Disks {
		if disk.Name != metalv1.BootDiskName { // the name becomes part of a path
			errs = append(errs, ValidateID(disk.Name, field.NewPath("restore", "disks", "name"))...)
		}
	}
	if err := invalid(errs); err != nil {
		return nil, err
	}
	if err := CheckAbsent(tx, id); err != nil {
		return nil, err
	}
	withoutVolumes := spec.VMSpec // they do not exist here yet
	withoutVolumes.Volumes = nil
	r, err := create(tx, id, e.UID, withoutVolumes)
	if err != nil {
		return nil, err
	}
	spec.Slot = r.Spec.Slot
	spec.MAC = r.Spec.MAC
	spec.Lock = lock
	r.Spec = spec
	if err := importVolumes(tx, r, e.VolumeManifests); err != nil {
		return nil, err
	}
	if err := Admit(tx, total, r); err != nil {
		return nil, err
	}
	r.Status.Checkpoint = Checkpoint{Admitted: true, HasDisk: true, Hardware: e.Hardware, InstalledKeys: e.InstalledKeys}
	return r, nil
}

// CheckAbsent returns ErrConflict if the host has a VM with this ID.
func CheckAbsent(v store.Reader, id string) error {
	_, err := Get(v, id)
	if errors.Is(err, ErrNotFound) {
		return nil
	}
	return cmp.Or(err, conflictf("virtual machine %s already exists on this host", id))
}

// held decides for a process that a migration controls. Only its network is maintained.
func (d *decision) held() Step {
	if d.obs.Link == nil || d.obs.LinkStale {
		return d.do(DoAttach)
	}
	return d.settled()
}

// mustKill reports whether a process must be killed without resuming it, because the guest may be
// running on another host, its memory will never arrive, or its disks are being replaced.
func (d *decision) mustKill() bool {
	hold := d.spec.Hold()
	appearedAfterStop := hold == HoldStopped && d.status.Checkpoint.HoldApplied
	abandonedIncoming := d.obs.Instance.State == Incoming && hold != HoldIncoming
	obsolete := d.spec.Restoring() || d.spec.Discarded
	return hold == HoldKilled || appearedAfterStop || abandonedIncoming || obsolete
}

// ErrLiveTimeout means that a live transfer did not finish in time, or would pause the guest for too long. It wraps ErrConflict.
var ErrLiveTimeout = fmt.Errorf("%w: live transfer timed out", ErrConflict)

// SendOptions configures the outgoing side of a live migration.
type SendOptions struct {
	// BytesPerSecond limits the background copying. Zero means no limit.
	BytesPerSecond int64
	// Progress receives the bytes sent and an estimate of the total.
	Progress func(sent, total int64)
}
