package vm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/network"
)

// Unique indexes in the store. The owner of each claim is a VM ID.
const (
	ClaimSlot = "vm-slot"
	// ClaimAddress covers public and mesh addresses.
	ClaimAddress = "vm-address"
)

// ApplyTimeout is how long to wait for a running guest to acknowledge new keys or metadata.
const ApplyTimeout = 2 * time.Second

// ManagerConfig configures a Manager. Store, Host and Guest are required.
type ManagerConfig struct {
	Store store.Store
	Host  Host
	Guest Guest
	// UIDBase plus a VM's slot is the VM's UID.
	UIDBase int
	// Wake queues a VM for reconciliation, even if its record is unchanged.
	Wake func(id string)
	// CheckImage returns image.ErrConflict if the host has the ref with different content.
	CheckImage func(metalv1.ImageSpec) error
	// Overlay adds to the result of Get or List what is known about the VM but not stored.
	Overlay func(*Record)
	// Architecture is the supported guest architecture. It defaults to the host's.
	Architecture string
}

// Manager validates and stores the desired state of VMs. Its methods return once a change is
// durable; the controller applies it. A VM that is being deleted or migrated can be read but not
// changed.
//
// Methods return ErrNotFound, *InvalidError, image.ErrConflict, a store error, or a *RejectedError
// that wraps ErrConflict or ErrInsufficientCapacity.
type Manager struct{ cfg ManagerConfig }

// NewManager returns a Manager.
func NewManager(cfg ManagerConfig) *Manager {
	if cfg.Wake == nil {
		cfg.Wake = func(string) {}
	}
	if cfg.CheckImage == nil {
		cfg.CheckImage = func(metalv1.ImageSpec) error { return nil }
	}
	if cfg.Overlay == nil {
		cfg.Overlay = func(*Record) {}
	}
	cfg.Architecture = cmp.Or(cfg.Architecture, runtime.GOARCH)
	return &Manager{cfg}
}

// Create stores a new VM. Repeating the request refreshes the stored image URLs and returns the
// current record. A different request for the same ID returns ErrConflict.
func (m *Manager) Create(ctx context.Context, id string, spec metalv1.VMSpec) (*Record, error) {
	spec = Canonical(spec, id)
	errs := append(ValidateID(id, field.NewPath("id")), validateSpec(spec)...)
	if a := spec.Image.Architecture; a != m.cfg.Architecture && len(errs) == 0 {
		errs = append(errs, field.NotSupported(field.NewPath("image", "architecture"), a, []string{m.cfg.Architecture}))
	}
	if err := invalid(errs); err != nil {
		return nil, err
	}
	if err := m.cfg.CheckImage(spec.Image); err != nil {
		return nil, err
	}
	var r *Record
	err := m.cfg.Store.Update(ctx, func(tx store.Tx) (err error) {
		r, err = Records.Get(tx, id)
		switch {
		case errors.Is(err, store.ErrNotFound):
			r, err = create(tx, id, "", spec)
		case err == nil:
			err = repeatCreate(tx, r, spec)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	m.cfg.Wake(id)
	return r, nil
}

// create stores a new VM. If uid is empty, the store generates the record's UID.
func create(tx store.Tx, id, uid string, spec metalv1.VMSpec) (*Record, error) {
	slot, err := freeSlot(tx, id)
	if err != nil {
		return nil, err
	}
	if err := claimAddresses(tx, id, metalv1.NetworkSpec{}, spec.Network); err != nil {
		return nil, err
	}
	r := &Record{Name: id, UID: uid, Finalizers: []string{Finalizer}}
	r.Spec = Desired{
		VMSpec: spec, Generation: 1, PowerGeneration: 1, Fingerprint: Fingerprint(spec), Slot: slot, MAC: cmp.Or(spec.Identity.MAC, MAC(id)),
	}
	r.Status = Status{State: metalv1.StateCreated, Addresses: []string{}}
	if err := holdVolumes(tx, r); err != nil {
		return nil, err
	}
	return r, Records.Create(tx, r)
}

// repeatCreate handles a create request for an existing VM.
func repeatCreate(tx store.Tx, r *Record, spec metalv1.VMSpec) error {
	switch {
	case r.Deleting():
		return conflictf("the virtual machine is being deleted; create it again after the deletion finishes")
	case r.Spec.Lock != nil:
		return checkUnlocked(r)
	case r.Spec.Fingerprint != Fingerprint(spec):
		return conflictf("a virtual machine with this ID already exists with a different spec; update it through its subresources or delete it first")
	}
	r.Spec.Image = spec.Image
	r.Spec.CDs = refreshCDs(r.Spec.CDs, spec.CDs)
	return Records.Update(tx, r)
}

func conflictf(format string, args ...any) error {
	return &RejectedError{ErrConflict, fmt.Sprintf(format, args...)}
}

// freeSlot claims the lowest free slot for the VM and returns it.
func freeSlot(tx store.Tx, id string) (int, error) {
	for slot := 1; slot <= network.MaxVMSlot; slot++ {
		switch err := tx.Claim(ClaimSlot, strconv.Itoa(slot), id); {
		case err == nil:
			return slot, nil
		case !errors.Is(err, store.ErrClaimed):
			return 0, err
		}
	}
	return 0, &RejectedError{ErrInsufficientCapacity, fmt.Sprintf("this host has reached its limit of %d virtual machines", network.MaxVMSlot)}
}

// claimAddresses releases the addresses in from and claims those in to.
func claimAddresses(tx store.Tx, id string, from, to metalv1.NetworkSpec) error {
	for _, a := range addresses(from) {
		if err := tx.Release(ClaimAddress, a.String()); err != nil {
			return fmt.Errorf("release address %s: %w", a, err)
		}
	}
	for _, a := range addresses(to) {
		err := tx.Claim(ClaimAddress, a.String(), id)
		if errors.Is(err, store.ErrClaimed) {
			return conflictf("address %s is already in use by another virtual machine on this host", a)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// addresses returns the addresses in n that must be unique on the host.
func addresses(n metalv1.NetworkSpec) (all []netip.Addr) {
	for _, a := range []netip.Addr{n.PublicIPv4, n.MeshIPv4, n.MeshIPv6} {
		if a.IsValid() {
			all = append(all, a)
		}
	}
	return all
}

// Finalize releases the claims of a VM that has been torn down and removes its record.
func Finalize(tx store.Tx, r *Record) error {
	if err := tx.Release(ClaimSlot, strconv.Itoa(r.Spec.Slot)); err != nil {
		return fmt.Errorf("release slot %d: %w", r.Spec.Slot, err)
	}
	if err := claimAddresses(tx, r.Name, r.Spec.Network, metalv1.NetworkSpec{}); err != nil {
		return err
	}
	if err := finalizeVolumes(tx, r); err != nil {
		return err
	}
	r.Status.State = metalv1.StateDestroyed
	r.Finalizers = nil
	return Records.Update(tx, r)
}

// Load reads a VM from s. It returns ErrNotFound if the VM does not exist.
func Load(ctx context.Context, s store.Store, id string) (r *Record, err error) {
	err = s.View(ctx, func(v store.Reader) error {
		r, err = Get(v, id)
		return err
	})
	return r, err
}

// LoadAll reads all VMs from s, sorted by ID.
func LoadAll(ctx context.Context, s store.Store) (records []*Record, err error) {
	err = s.View(ctx, func(v store.Reader) error {
		records, _, err = Records.List(v, store.Query{Kind: Records.Kind.Name})
		return err
	})
	return records, err
}

// Get reads a VM in a transaction. It returns ErrNotFound if the VM does not exist.
func Get(v store.Reader, id string) (*Record, error) {
	r, err := Records.Get(v, id)
	if errors.Is(err, store.ErrNotFound) {
		return nil, ErrNotFound
	}
	return r, err
}

// Get returns a VM.
func (m *Manager) Get(ctx context.Context, id string) (*Record, error) {
	r, err := Load(ctx, m.cfg.Store, id)
	if err != nil {
		return nil, err
	}
	m.cfg.Overlay(r)
	return r, nil
}

// List returns all VMs, sorted by ID.
func (m *Manager) List(ctx context.Context) ([]*Record, error) {
	records, err := LoadAll(ctx, m.cfg.Store)
	for _, r := range records {
		m.cfg.Overlay(r)
	}
	return records, err
}

// ImagesInUse returns the image refs of all VMs, including those being deleted.
func (m *Manager) ImagesInUse(ctx context.Context) (refs []string, err error) {
	records, err := LoadAll(ctx, m.cfg.Store)
	for _, r := range records {
		refs = append(refs, r.Spec.ImageRefs()...)
	}
	slices.Sort(refs)
	return slices.Compact(refs), err
}

// LargestDiskMiB returns the largest disk size among the VMs that use the image ref, or 0.
func (m *Manager) LargestDiskMiB(ctx context.Context, ref string) (sizeMiB int64, err error) {
	records, err := LoadAll(ctx, m.cfg.Store)
	for _, r := range records {
		if r.Spec.Image.Ref == ref {
			sizeMiB = max(sizeMiB, r.Spec.DiskMiB)
		}
	}
	return sizeMiB, err
}

// Delete marks a VM for teardown. It has no effect on a VM that is already being deleted.
func (m *Manager) Delete(ctx context.Context, id string) error {
	return m.cfg.Store.Update(headroom.Allow(ctx), func(tx store.Tx) error {
		r, err := Get(tx, id)
		if err != nil || r.Deleting() {
			return err
		}
		if err := checkUnlocked(r); err != nil {
			return err
		}
		_, err = tx.Delete(Records.Kind.Name, id, 0)
		return err
	})
}

// update applies f to a VM in a transaction, and increments the generation if the spec changed.
func (m *Manager) update(ctx context.Context, id string, f func(tx store.Tx, r *Record) error) (r *Record, err error) {
	err = m.cfg.Store.Update(ctx, func(tx store.Tx) error {
		if r, err = Get(tx, id); err != nil {
			return err
		}
		if err := CheckMutable(r); err != nil {
			return err
		}
		before := *r
		if err := f(tx, r); err != nil {
			return err
		}
		if equalJSON(before.Spec, r.Spec) {
			return nil
		}
		if Fingerprint(before.Spec.VMSpec) != Fingerprint(r.Spec.VMSpec) || before.Spec.PowerGeneration != r.Spec.PowerGeneration {
			r.Spec.Generation++
		}
		return Records.Update(tx, r)
	})
	if err != nil {
		return nil, err
	}
	return r, nil
}

// SetPower sets the desired power state. Setting it to running starts a guest that powered itself
// off, even if the desired state was already running.
func (m *Manager) SetPower(ctx context.Context, id string, p metalv1.PowerState) (*Record, error) {
	if err := invalid(validatePower(p, field.NewPath("state"))); err != nil {
		return nil, err
	}
	if p == metalv1.PowerStopped {
		ctx = headroom.AllowPart(ctx)
	}
	return m.update(ctx, id, func(_ store.Tx, r *Record) error {
		needsStart := p != metalv1.PowerStopped && r.Status.poweredOff(r.Spec)
		if p == r.Spec.Power && !needsStart {
			return nil
		}
		// The uploads of a stopped VM take the space that is reserved for the guest's writes.
		if r.Spec.Power == metalv1.PowerStopped && r.Spec.Restore.State == metalv1.RestorePreparing {
			return r.Spec.CheckNoRestore()
		}
		if err := r.Spec.CheckNoDiskMove(); err != nil {
			return err
		}
		r.Spec.Power = p
		r.Spec.PowerGeneration++
		return nil
	})
}

// Restart requests one restart. It returns ErrConflict unless the desired power state is running.
func (m *Manager) Restart(ctx context.Context, id string) (*Record, error) {
	return m.update(ctx, id, func(_ store.Tx, r *Record) error {
		if r.Spec.Power != metalv1.PowerRunning {
			return conflictf("cannot restart the virtual machine: its desired power state is %s, not running", r.Spec.Power)
		}
		r.Spec.RestartGeneration++
		return nil
	})
}

// SetCompute sets CPU and memory, which take effect at the next start. It returns
// ErrInsufficientCapacity if the host cannot reserve a memory increase.
func (m *Manager) SetCompute(ctx context.Context, id string, c metalv1.Compute) (*Record, error) {
	if err := invalid(validateCompute(c)); err != nil {
		return nil, err
	}
	return m.resize(ctx, id, func(r *Record) error {
		r.Spec.Compute = c
		return nil
	})
}

// SetDisk grows the disk and, unless disk.Limits is nil, replaces its limits. It returns an
// *InvalidError if the disk would shrink and ErrInsufficientCapacity if the host cannot reserve the
// increase.
func (m *Manager) SetDisk(ctx context.Context, id string, disk metalv1.Disk) (*Record, error) {
	mib := disk.DiskMiB
	if err := invalid(validateDisk(mib, disk.Limits)); err != nil {
		return nil, err
	}
	return m.resize(ctx, id, func(r *Record) error {
		if mib < r.Spec.DiskMiB {
			return invalid(field.ErrorList{field.Invalid(field.NewPath("disk_mib"), mib, fmt.Sprintf("must be at least the current size of %d MiB", r.Spec.DiskMiB))})
		}
		r.Spec.DiskMiB = mib
		if disk.Limits != nil {
			r.Spec.DiskLimits = *disk.Limits
		}
		return nil
	})
}

// resize checks capacity in the write transaction, so concurrent requests cannot overcommit it.
func (m *Manager) resize(ctx context.Context, id string, f func(r *Record) error) (*Record, error) {
	total, err := m.cfg.Host.Total(ctx)
	if err != nil {
		return nil, fmt.Errorf("get host capacity: %w", err)
	}
	return m.update(ctx, id, func(tx store.Tx, r *Record) error {
		before := *r
		if err := f(r); err != nil {
			return err
		}
		return checkResize(tx, total, &before, r)
	})
}

// SetNetwork replaces the network configuration. The change does not require a restart.
func (m *Manager) SetNetwork(ctx context.Context, id string, n metalv1.NetworkSpec) (*Record, error) {
	n = canonicalNetwork(n)
	if err := invalid(network.Validate(n, nil)); err != nil {
		return nil, err
	}
	return m.update(ctx, id, func(tx store.Tx, r *Record) error {
		if err := claimAddresses(tx, id, r.Spec.Network, n); err != nil {
			return err
		}
		r.Spec.Network = n
		return nil
	})
}

// AllowManagement gives a VM management access, and leaves the rest of its network as it is.
func (m *Manager) AllowManagement(ctx context.Context, id string) error {
	_, err := m.update(ctx, id, func(_ store.Tx, r *Record) error {
		r.Spec.Network.ManagementAccess = true
		return nil
	})
	return err
}

// SetVolumes replaces the volumes. It returns ErrConflict if one is missing, is not ready or is held by
// another VM. The change does not require a restart.
func (m *Manager) SetVolumes(ctx context.Context, id string, volumes []metalv1.VolumeAttachment) (*Record, error) {
	if err := invalid(validateVolumes(volumes)); err != nil {
		return nil, err
	}
	// Detaching is the first step of deleting a volume to free space.
	return m.update(headroom.Allow(ctx), id, func(tx store.Tx, r *Record) error {
		r.Spec.Volumes = canonicalVolumes(volumes)
		if err := r.Spec.CheckDetachable(); err != nil {
			return err
		}
		return holdVolumes(tx, r)
	})
}

// SetSSHKeys replaces the SSH keys and reports whether the running guest installed them within
// ApplyTimeout. If not, the controller delivers them later.
func (m *Manager) SetSSHKeys(ctx context.Context, id string, keys []string) (r *Record, applied bool, err error) {
	keys = canonicalKeys(keys)
	if err := invalid(validateSSHKeys(keys)); err != nil {
		return nil, false, err
	}
	pending := false
	change := func(r *Record) {
		replaceKeys(r, keys)
		pending = r.Status.KeysPending(r.Spec)
	}
	install := func(ctx context.Context, d GuestData) bool { return !pending || m.cfg.Guest.InstallKeys(ctx, d) }
	r, applied, err = m.updateGuestData(ctx, id, change, install)
	if applied {
		r.Status.Checkpoint.InstalledKeys = r.Spec.SSHKeysGeneration // the controller stores this
	}
	return r, applied, err
}

// maxFormerKeyBytes limits FormerSSHKeys, which grows with each change to the keys. At the
// limit, the oldest keys are kept, because the guest installed those at its first boot.
const maxFormerKeyBytes = 256 << 10

// replaceKeys sets the SSH keys of r, and records in FormerSSHKeys the keys that the guest may still
// have, or get back with a restored disk, so that they can be revoked.
func replaceKeys(r *Record, keys []string) {
	s := &r.Spec
	if slices.Equal(s.SSHKeys, keys) {
		return
	}
	if len(strings.Join(s.FormerSSHKeys, "")) < maxFormerKeyBytes {
		former := slices.Concat(s.FormerSSHKeys, s.SSHKeys)
		slices.Sort(former)
		s.FormerSSHKeys = slices.Compact(former)
	}
	s.SSHKeys = keys
	s.NoKeysToRevoke = false
	s.SSHKeysGeneration = s.Generation + 1 // the generation that Manager.update is about to assign
}

// SetMetadata replaces the metadata and reports whether the running guest read it within
// ApplyTimeout.
func (m *Manager) SetMetadata(ctx context.Context, id string, metadata map[string]string) (r *Record, applied bool, err error) {
	if metadata == nil {
		metadata = map[string]string{}
	}
	if err := invalid(validateMetadata(metadata)); err != nil {
		return nil, false, err
	}
	return m.updateGuestData(ctx, id, func(r *Record) { r.Spec.Metadata = metadata }, m.cfg.Guest.Apply)
}

// SetManifest replaces the manifest. It returns ErrConflict if the stored one has a higher sequence
// number, so that a delayed request cannot undo a later one.
func (m *Manager) SetManifest(ctx context.Context, id string, manifest metalv1.Manifest) (*Record, error) {
	if err := invalid(validateManifest(manifest)); err != nil {
		return nil, err
	}
	// The server replaces the manifest before it stops a VM.
	return m.update(headroom.AllowPart(ctx), id, func(_ store.Tx, r *Record) error {
		if stored := r.Spec.Manifest.Sequence; manifest.Sequence < stored {
			return conflictf("the virtual machine has a newer manifest, with sequence number %d", stored)
		}
		r.Spec.Manifest = manifest
		return nil
	})
}

// updateGuestData stores the change that f makes. If the VM is running and has a network, it then
// calls deliver, with a limit of ApplyTimeout. It reports whether the data was delivered.
func (m *Manager) updateGuestData(ctx context.Context, id string, f func(r *Record), deliver func(context.Context, GuestData) bool) (*Record, bool, error) {
	r, err := m.update(ctx, id, func(_ store.Tx, r *Record) error {
		f(r)
		return nil
	})
	if err != nil || r.Status.State != metalv1.StateRunning || r.Status.Checkpoint.Network == nil {
		return r, false, err
	}
	ctx, cancel := context.WithTimeout(ctx, ApplyTimeout)
	defer cancel()
	return r, deliver(ctx, GuestDataOf(r, m.cfg.UIDBase)), nil
}
