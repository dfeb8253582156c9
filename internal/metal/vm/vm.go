// Package vm defines the stored form of a virtual machine, validates changes to it, and decides the
// next reconciliation step. It reaches the host only through the interfaces in ports.go.
package vm

import (
	"encoding/base64"
	"errors"
	"net/netip"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/network"
)

var (
	// ErrNotFound means that the VM does not exist.
	ErrNotFound = errors.New("virtual machine not found")
	// ErrConflict means that a request conflicts with the VM's current or desired state.
	ErrConflict = errors.New("conflict")
	// ErrInsufficientCapacity means that the host cannot reserve the requested resources.
	ErrInsufficientCapacity = errors.New("insufficient capacity")
	// ErrNotSwitched means that a process has refused new overlays, and does not use them.
	ErrNotSwitched = errors.New("the overlays were refused")
)

// RejectedError wraps a sentinel error with a message that is safe to show to clients.
type RejectedError struct {
	Err     error
	Message string
}

func (e *RejectedError) Error() string { return e.Message }
func (e *RejectedError) Unwrap() error { return e.Err }

// Desired is the stored desired state of a VM.
type Desired struct {
	metalv1.VMSpec
	// Generation counts changes to the spec. RestartGeneration counts accepted restarts.
	Generation        int64 `json:"generation"`
	RestartGeneration int64 `json:"restart_generation"`
	// PowerGeneration counts power state changes, and requests to start a guest that powered itself
	// off.
	PowerGeneration int64 `json:"power_generation"`
	// SSHKeysGeneration grows whenever the guest has to install the SSH keys again. It is at most Generation.
	SSHKeysGeneration int64 `json:"ssh_keys_generation,omitzero"`
	// NoKeysToRevoke is set if that generation only adds keys to a restored disk. Like the keys of a new VM, those
	// need no confirmation.
	NoKeysToRevoke bool `json:"no_keys_to_revoke,omitempty"`
	// FormerSSHKeys are earlier keys that the disk, or a restored one, may have.
	FormerSSHKeys []string `json:"former_ssh_keys,omitempty"`
	// Fingerprint identifies the request that created the VM.
	Fingerprint string `json:"fingerprint"`
	// Slot is a positive number that is unique on the host while the record exists. Device names,
	// the UID and internal addresses derive from it.
	Slot int    `json:"slot"`
	MAC  string `json:"mac"`
	// Attachments has an entry for each volume in the spec, and for those that are still being detached.
	Attachments []Attachment `json:"attachments,omitempty"`
	// LastLUN is the LUN of the latest attachment.
	LastLUN int `json:"last_lun,omitempty"`
	// RestorePoints has the oldest first.
	RestorePoints []RestorePoint `json:"restore_points,omitempty"`
	// ReleasedLayers is above the number of every layer of the boot disk that a deleted restore point had.
	ReleasedLayers int `json:"released_layers,omitempty"`
	// Restore is the latest restore, unless that was canceled.
	Restore Restore `json:"restore,omitzero"`
	// DiskMove is set while the boot disk moves. DiskMoved is set from the end of the move until its former files are gone.
	DiskMove  DiskMove `json:"disk_move,omitzero"`
	DiskMoved bool     `json:"disk_moved,omitempty"`
	// Failovers counts how often a host has recovered the VM. Recovering is set until this host has installed its files.
	Failovers  int  `json:"failovers,omitempty"`
	Recovering bool `json:"recovering,omitempty"`
	// Discarded is set if this is a stale copy. It never runs again. Unless Released is set, its teardown does not use
	// shared storage.
	Discarded bool `json:"discarded,omitempty"`
	// Released is set along with Discarded if the host is not fenced. The teardown then closes the shared disks cleanly.
	Released bool `json:"released,omitempty"`
	// Lock is set while the VM is being migrated.
	Lock *Lock `json:"lock,omitempty"`
	// Manifest is not part of the spec, so a change to it does not start a new generation.
	Manifest metalv1.Manifest `json:"manifest,omitzero"`
}

// Status is the stored observed state of a VM. Only the controller writes it. See
// [metalv1.Observed] for the public fields.
type Status struct {
	State             metalv1.State  `json:"state"`
	Phase             metalv1.Phase  `json:"phase"`
	Error             *metalv1.Fault `json:"error"`
	Generation        int64          `json:"generation"`
	RestartGeneration int64          `json:"restart_generation"`
	StartedAt         *time.Time     `json:"started_at"`
	Addresses         []string       `json:"addresses"`
	DiskUsedMiB       int64          `json:"disk_used_mib"`
	RestartRequired   bool           `json:"restart_required"`

	// BootFailure, Interfaces and DiskMove are not stored; see [ManagerConfig.Overlay].
	BootFailure string                   `json:"-"`
	Interfaces  []metalv1.GuestInterface `json:"-"`
	DiskMove    metalv1.DiskMove         `json:"-"`

	Checkpoint Checkpoint `json:"checkpoint"`
}

// Checkpoint is controller state that must survive a crash. It is not exposed to clients.
type Checkpoint struct {
	// Admitted is set once host capacity is reserved for the VM.
	Admitted bool `json:"admitted,omitempty"`
	// HasDisk is set once the disk exists, so that a lost disk is never replaced by an empty one.
	HasDisk bool `json:"has_disk,omitempty"`
	// HasRun is stored before the first launch, and cleared only if that launch fails.
	HasRun bool `json:"has_run,omitempty"`
	// Attached is set while network resources may exist.
	Attached bool `json:"attached,omitempty"`
	// Process is the CPU and memory of the last observed process, until its exit is recorded.
	Process *metalv1.Compute `json:"process,omitempty"`
	// Hardware is stored before each launch, so it describes the current process if there is one.
	// It is nil until the first launch.
	Hardware *Hardware `json:"hardware,omitempty"`
	// LaunchedRestart is the restart generation of the last launch, even if that process never
	// responded.
	LaunchedRestart int64 `json:"launched_restart,omitempty"`
	// StopDeadline is set during a graceful shutdown. The process is killed when it passes.
	StopDeadline *time.Time `json:"stop_deadline,omitempty"`
	// StopSuspended is set while a shutdown that a migration began waits for the host's disk. StopDeadline
	// does not apply meanwhile.
	StopSuspended bool `json:"stop_suspended,omitempty"`
	// PoweredOff is set when the guest powers itself off. The guest stays off until there is a newer
	// power or restart request than the ones recorded here.
	PoweredOff *PowerMark `json:"powered_off,omitempty"`
	// HoldApplied is set once the VM has reached the state that its current hold requires.
	HoldApplied bool `json:"hold_applied,omitempty"`
	// ReclaimedAddress is the public address of a guest that a migration had stopped, from the end of that
	// hold until the VM has settled.
	ReclaimedAddress netip.Addr `json:"reclaimed_address,omitzero"`
	// Failures holds recently failed actions. Decisions copy the map instead of modifying it.
	Failures map[Action]Failure `json:"failures,omitempty"`
	// Network is the guest's side of the last configured network. NetworkDigest identifies the spec
	// that produced it.
	Network       *network.GuestConfig `json:"network,omitempty"`
	NetworkDigest string               `json:"network_digest,omitempty"`
	// PublicIPv4 is the public address of that network, if any. It differs from the desired one until the host
	// has claimed that.
	PublicIPv4 netip.Addr `json:"public_ipv4,omitzero"`
	// NetworkGeneration is the last generation at which the host had either the desired network or none.
	NetworkGeneration int64 `json:"network_generation,omitempty"`
	// SeedDigest is the digest of the guest data in the seed on disk.
	SeedDigest string `json:"seed_digest,omitempty"`
	// BootAddresses are the addresses in the seed that the current process started with.
	BootAddresses []netip.Prefix `json:"boot_addresses,omitempty"`
	// VolumeMiB has the sizes of the volumes that are fully attached, by ID. Decisions replace the map instead
	// of modifying it.
	VolumeMiB map[string]int64 `json:"volume_mib,omitempty"`
	// CDDigest identifies the discs of the process. It is empty while they are being changed.
	CDDigest string `json:"cd_digest,omitempty"`
	// HadAgent is set once the agent of the current process has held up a detach. Its absence is then no
	// longer taken as consent, because it may only be restarting.
	HadAgent bool `json:"had_agent,omitempty"`
	// Frozen is set while the guest's file systems may be frozen.
	Frozen bool `json:"frozen,omitempty"`
	// InstalledKeys is the latest SSHKeysGeneration that the guest has confirmed.
	InstalledKeys int64 `json:"installed_keys,omitzero"`
}

// forgetNetwork records that the VM's network has been removed.
func (cp *Checkpoint) forgetNetwork() {
	cp.Attached = false
	cp.Network = nil
	cp.NetworkDigest = ""
	cp.PublicIPv4 = netip.Addr{}
}

// PowerMark identifies the latest power and restart requests.
type PowerMark struct {
	PowerGeneration   int64 `json:"power_generation"`
	RestartGeneration int64 `json:"restart_generation"`
}

// Failure tracks the consecutive failures of an action.
type Failure struct {
	Count   int       `json:"count"`
	RetryAt time.Time `json:"retry_at"`
	// Generation is the record's metadata generation at the failure. A new one resets the backoff.
	Generation int64 `json:"generation"`
}

// Record is a stored VM.
type Record = store.Resource[Desired, Status]

// Finalizer keeps a deleted VM's record until its host resources are removed.
const Finalizer = "metald/teardown"

// Records is the store type of VMs. A record's name is the VM ID.
var Records = store.Type[Desired, Status]{Kind: store.Kind{Name: "vm", Version: 1}}

// poweredOff reports whether the guest powered itself off after the last power or restart request.
func (s Status) poweredOff(d Desired) bool {
	return s.Checkpoint.PoweredOff != nil && *s.Checkpoint.PoweredOff == d.powerMark()
}

// KeysPending reports whether the guest has yet to confirm the last change to its SSH keys.
func (s Status) KeysPending(d Desired) bool {
	return s.Checkpoint.InstalledKeys < d.SSHKeysGeneration && !d.NoKeysToRevoke
}

func (d Desired) powerMark() PowerMark {
	return PowerMark{PowerGeneration: d.PowerGeneration, RestartGeneration: d.RestartGeneration}
}

// Equal reports whether s and other have the same stored form.
func (s Status) Equal(other Status) bool { return equalJSON(s, other) }

// NetworkDigest returns the digest of the network that the VM should have.
func NetworkDigest(r *Record) string { return networkDigest(r.Spec, DevicesOf(r)) }

func networkDigest(d Desired, devices metalv1.Devices) string {
	if d.Hold().Standby() {
		return standbyDigest
	}
	return digest([]any{d.Network, devices.RoutedNIC, devices.BridgedNICs})
}

// standbyDigest is the network digest of a VM on standby. A constant is enough, because the network
// of a locked VM cannot change.
const standbyDigest = "standby"

// MustProbe reports whether the host has to check that the VM's public address is unused before it
// claims it. A guest that is running with the address keeps it, and a live migration takes it over from
// a host that still answers for it. The source of a cold one has released it, so the destination probes
// before its launch, while it can still roll back. The source then takes the address back unchecked, so
// that a failed migration does not leave the guest stopped.
func MustProbe(r *Record) bool {
	cp := r.Status.Checkpoint
	if r.Spec.Hold() == HoldPaused {
		return cp.Process == nil
	}
	runsWithAddress := cp.Process != nil && cp.PublicIPv4 == r.Spec.Network.PublicIPv4
	reclaims := cp.ReclaimedAddress.IsValid() && cp.ReclaimedAddress == r.Spec.Network.PublicIPv4
	return r.Spec.Lock == nil && !runsWithAddress && !reclaims
}

// AwaitsAddress reports whether the VM has a network, but the host has yet to claim its new public address.
func AwaitsAddress(r *Record) bool {
	cp := r.Status.Checkpoint
	want := r.Spec.Network.PublicIPv4
	return cp.Network != nil && want.IsValid() && want != cp.PublicIPv4
}

// UID returns the user that runs the VM's process and owns its disk.
func (d Desired) UID(base int) int { return base + d.Slot }

// GuestDataOf returns the guest data for r, with the network as last configured.
func GuestDataOf(r *Record, uidBase int) GuestData {
	devices := DevicesOf(r)
	d := GuestData{
		ID: r.Name, UID: r.Spec.UID(uidBase), Version: r.Spec.Generation, Hostname: r.Spec.Hostname,
		SSHKeys: r.Spec.SSHKeys, UserData: r.Spec.UserData, Metadata: r.Spec.Metadata,
		RecordUID: r.UID, SSHKeysGeneration: r.Spec.SSHKeysGeneration, FormerSSHKeys: r.Spec.FormerSSHKeys,
		InstanceID: IdentityOf(r).InstanceID, BridgedNICs: devices.BridgedNICs, NoRoutedNIC: devices.RoutedNIC == metalv1.NICNone,
	}
	if decoded, _ := base64.StdEncoding.DecodeString(r.Spec.UserDataBase64); len(decoded) > 0 {
		d.UserData = string(decoded)
	}
	if n := r.Status.Checkpoint.Network; n != nil {
		d.Network = *n
	}
	return d
}

// Digest returns a digest of the data that ignores Version and UID.
func (d GuestData) Digest() string {
	d.Version = 0
	d.UID = 0
	return digest(d)
}
