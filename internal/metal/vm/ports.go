package vm

import (
	"context"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/network"
)

// Hypervisor runs VM processes. It derives all state from the processes themselves, so its results
// stay correct after a daemon crash.
type Hypervisor interface {
	// Instances returns the IDs of all VMs that have a process, including those without a record.
	Instances(ctx context.Context) ([]string, error)
	// Probe returns the state of a VM's process, which is Absent if there is none.
	Probe(ctx context.Context, id string) (Instance, error)
	// PinHardware returns the hardware for the next launch of m. It keeps as much of m.Hardware as
	// the host supports, and always its UUID and firmware. If that has no firmware, it chooses new
	// hardware with the image's firmware, which it detects from the disk if firmware is empty. It
	// returns ErrUnsupportedHardware if the host cannot run the VM. It cancels an interrupted
	// launch, and returns ErrConflict if the VM has a process. If m.Incoming is set, it changes nothing
	// in m.Hardware. Otherwise it also creates the state of a new TPM.
	PinHardware(ctx context.Context, m Machine, firmware metalv1.Firmware) (Hardware, error)
	// Launch starts the process and returns once its monitor responds. It cleans up after an
	// interrupted launch. It returns ErrConflict if the VM already has a process.
	Launch(ctx context.Context, m Machine) error
	// PowerButton asks the guest to shut down.
	PowerButton(ctx context.Context, id string) error
	// Kill terminates the process, if any, and waits for it to exit.
	Kill(ctx context.Context, id string) error
	Pause(ctx context.Context, id string) error
	Resume(ctx context.Context, id string) error
	// GrowDisk resizes the disk of a running VM.
	GrowDisk(ctx context.Context, id string, bytes int64) error
	// LimitDisk replaces the disk limits of a running VM.
	LimitDisk(ctx context.Context, id string, limits metalv1.DiskLimits) error
	// PluggedVolumes returns the volumes of a VM's process by LUN. The map is not nil.
	PluggedVolumes(ctx context.Context, id string) (map[int]PluggedVolume, error)
	// PlugVolume adds a volume to a process, grows it to its size and gives it the limits of the disk.
	// It is idempotent.
	PlugVolume(ctx context.Context, id string, v VolumeDevice) error
	// UnplugVolume removes a volume from a process, and returns once its file is closed. It is idempotent.
	UnplugVolume(ctx context.Context, id string, lun int) error
	// ChangeCDs puts the discs into the drives that a process has, by number, and empties the others. It is idempotent.
	ChangeCDs(ctx context.Context, id string, cds map[int]image.Files) error
	// AgentConnected reports whether a program in the guest has the guest agent's port open.
	AgentConnected(ctx context.Context, id string) (bool, error)
	// Remove deletes the socket directory and cgroup of a VM without a process.
	Remove(ctx context.Context, id string) error
	// OnChange registers a callback for when a process exits, halts, pauses or resumes on its own.
	// It must be called before any other method.
	OnChange(func(id string))
}

// InstanceState is the state of a VM's process.
type InstanceState string

// Instance states.
const (
	Absent  InstanceState = "absent"
	Running InstanceState = "running"
	Paused  InstanceState = "paused"
	// Halted means that the guest has powered off but the process has not exited.
	Halted InstanceState = "halted"
	// Stuck means that the guest is paused on an I/O error, such as a full disk. It can be resumed.
	Stuck InstanceState = "stuck"
	// Incoming means that the process is waiting for the memory of a live migration.
	Incoming InstanceState = "incoming"
)

// Instance describes a VM's process.
type Instance struct {
	State InstanceState
	// RestartGeneration and Compute are the values that the process was launched with.
	RestartGeneration int64
	Compute           metalv1.Compute
	StartedAt         time.Time
	// Disk is the path of the active overlay, and DiskBytes the size that the guest sees.
	Disk      string
	DiskBytes int64
	// DiskLimits are the limits in effect.
	DiskLimits metalv1.DiskLimits
	// StoppedByHost is set if an Absent process ended because the host shut down or lost power.
	StoppedByHost bool
}

// Machine holds the launch parameters of a VM.
type Machine struct {
	ID                string
	Slot              int
	RestartGeneration int64
	Compute           metalv1.Compute
	Hardware          Hardware
	Boot              metalv1.Boot
	Kernel, Initrd    string
	Cmdline           string
	Disk              Disk
	DiskLimits        metalv1.DiskLimits
	Volumes           []VolumeDevice
	// CDs has the discs by drive.
	CDs map[int]image.Files
	// Seed is the path of the guest's NoCloud seed.
	Seed string
	MAC  string
	Link network.Link
	// Paused launches the process without running the guest. Incoming also makes it wait for a live
	// migration instead of booting.
	Paused, Incoming bool
}

// Disk is the top layer of a VM's backing chain, or a shared disk.
type Disk struct {
	// Shared is set if Path is a socket from [SharedStorage.Open].
	Shared bool
	Path   string
	Format image.Format
	// Bytes is the virtual size. UsedBytes is the host space that the layers use, without the
	// image.
	Bytes, UsedBytes int64
	// Depth is the number of layers above the image.
	Depth int
}

// Storage manages disks. It reserves each disk's full virtual size, so guests cannot fill the host.
type Storage interface {
	// Ensure reserves bytes and returns the VM's disk, creating it on top of base if needed. It
	// does not grow an existing disk. It returns ErrInsufficientCapacity if bytes does not fit.
	Ensure(ctx context.Context, id string, uid int, base image.Files, bytes int64) (Disk, error)
	// Prepare is called instead of Ensure for a VM with a shared boot disk. It creates the VM's directory, and checks its volumes.
	Prepare(r *Record) error
	// Lookup returns the VM's disk, or ErrNotFound.
	Lookup(ctx context.Context, id string) (Disk, error)
	// Grow enlarges the disk of a VM without a process.
	Grow(ctx context.Context, id string, bytes int64) (Disk, error)
	// Restore moves the disks of a committed restore into place. The VM must have no process. It is idempotent.
	Restore(ctx context.Context, r *Record) error
	// Interrupt ends the background work that has the VM's disks open, other than in its process.
	Interrupt(id string)
	// Remove deletes the VM's disk. Snapshots are not affected.
	Remove(ctx context.Context, id string) error
	// IDs returns the IDs of all VMs that have a disk, including those without a record.
	IDs(ctx context.Context) ([]string, error)
}

// VolumeDevice is an attachment with the path of its top layer, which may not have grown to its size yet.
// For a shared volume, the path is a socket from [SharedStorage.Open].
type VolumeDevice struct {
	Attachment
	Path string
}

// PluggedVolume is a volume as a process has it.
type PluggedVolume struct {
	Bytes  int64
	Limits metalv1.DiskLimits
}

// Volumes controls access to the data of volumes. Its methods are idempotent.
type Volumes interface {
	// Grant lets only the user uid open a volume. It returns ErrVolumeUnusable if the data is missing or
	// damaged.
	Grant(a Attachment, uid int) (VolumeDevice, error)
	// Revoke undoes Grant.
	Revoke(id string) error
	// Remove deletes a volume's data and releases its space.
	Remove(id string) error
}

// Images downloads and caches images.
type Images interface {
	// Ensure returns the image's files and pins them for user until Release. During the download it
	// returns image.ErrFetching, and user is woken when the download ends. image.ErrIntegrity and
	// image.ErrConflict are permanent failures.
	Ensure(ctx context.Context, spec metalv1.ImageSpec, user string) (image.Files, error)
	// Release unpins the images of user, except for those with the given refs.
	Release(ctx context.Context, user string, except ...string) error
}

// Network configures VM networks. It stores no state: Ensure inspects the host and repairs drift.
type Network interface {
	Ensure(ctx context.Context, a network.Attachment) (network.Link, error)
	// Remove deletes the slot's network resources, if any.
	Remove(ctx context.Context, slot int) error
	// Slots returns the slots that have network resources.
	Slots(ctx context.Context) ([]int, error)
}

// Guest delivers configuration to guests.
type Guest interface {
	// Seed writes the VM's NoCloud seed and returns its path.
	Seed(ctx context.Context, d GuestData) (string, error)
	// Update replaces the data that the metadata service returns to the VM.
	Update(d GuestData)
	// Apply calls Update and reports whether the guest read the data before ctx was done.
	Apply(ctx context.Context, d GuestData) bool
	// InstallKeys calls Update and has the guest agent install the SSH keys and revoke the former
	// ones. It reports whether the agent or the guest itself did so before ctx was done.
	InstallKeys(ctx context.Context, d GuestData) bool
	// InstalledKeys returns the latest SSHKeysGeneration that the guest has confirmed since the
	// daemon started, or zero.
	InstalledKeys(id string) int64
	// HasAgent reports whether the guest agent responds before ctx is done.
	HasAgent(ctx context.Context, d GuestData) bool
	// MountPoint asks the guest agent for a mounted file system that is on the volume with the given LUN. It
	// returns "" if there is none, or if the agent lacks the command.
	MountPoint(ctx context.Context, d GuestData, lun int) (string, error)
	// Freeze flushes the guest's file systems and blocks writes to them. Call Thaw even if it fails.
	Freeze(ctx context.Context, d GuestData) error
	// Thaw undoes Freeze and reports whether any file system was frozen. It is idempotent.
	Thaw(ctx context.Context, d GuestData) (wasFrozen bool, err error)
	// Remove deletes the VM's data and seed.
	Remove(ctx context.Context, id string) error
}

// GuestData is the configuration exposed to a guest. Version is the generation it came from.
type GuestData struct {
	ID       string
	UID      int
	Version  int64
	Hostname string
	SSHKeys  []string
	UserData string
	Metadata map[string]string
	Network  network.GuestConfig
	// InstanceID differs from ID in a VM that restores another.
	InstanceID string
	// RecordUID distinguishes the VM from a deleted one with the same ID, of which it may be a clone.
	RecordUID         string
	SSHKeysGeneration int64
	FormerSSHKeys     []string
	BridgedNICs       []metalv1.BridgedNIC
	// NoRoutedNIC is set if the guest has neither Network nor the metadata service.
	NoRoutedNIC bool
}

// Console keeps the serial ports drained.
type Console interface {
	// Attach starts draining the VM's serial port. It is idempotent.
	Attach(id string)
	// Remove stops draining the port and deletes its log.
	Remove(ctx context.Context, id string) error
}

// Host reports the capacity allocatable to VMs, which excludes the host's own reserves.
type Host interface {
	Total(ctx context.Context) (metalv1.Capacity, error)
}
