package failover

import (
	"context"
	"errors"
	"fmt"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/uefivars"
	"freehold.dev/freehold/internal/metal/vm"
)

// The UEFI variables have an object of their own, to which both the owner of the record and a [uefivars.Saver] write. It
// takes precedence over the variables in the record, which serve only if the object is damaged.

// hasSharedVariables reports whether r has UEFI and a shared boot disk.
func hasSharedVariables(r *vm.Record) bool {
	hardware := r.Status.Checkpoint.Hardware
	return r.Spec.StoragePool != "" && hardware != nil && hardware.Firmware.Type == metalv1.FirmwareUEFI
}

// mayRunGuest reports whether this host is the one on which the guest of r can change its variables.
func mayRunGuest(r *vm.Record) bool {
	hold := r.Spec.Hold()
	shuttingDown := hold == vm.HoldStopped && !r.Status.Checkpoint.HoldApplied
	isHere := hold == vm.HoldNone || hold == vm.HoldSending || shuttingDown
	isUsable := !r.Spec.Recovering && !r.Spec.Discarded && !r.Deleting()
	return isHere && isUsable
}

// UpdatePermit implements [vm.Failover].
func (m *Manager) UpdatePermit(ctx context.Context, r *vm.Record) error {
	if !mayRunGuest(r) {
		return m.Files.RevokeSaver(r.Name)
	}
	// A full disk must not keep the VM from being managed, and metald still saves the variables.
	if err := m.Files.PermitSaver(r.Name, arrivalOf(r)); err != nil {
		m.Logger.WarnContext(ctx, "the UEFI variables are saved only by metald", "vm", r.Name, "error", err)
	}
	return nil
}

// saveVariables saves the UEFI variables of a VM that this host owns, if they may have changed. That covers what the
// saver cannot see: the last writes of a guest that has exited, and a restore. The caller holds m.saving.
func (m *Manager) saveVariables(ctx context.Context, r *vm.Record) error {
	if !hasSharedVariables(r) {
		return nil
	}
	version := fmt.Sprintln(r.Spec.StoragePool, m.Files.LiveStateVersion(r.Name), time.Now().Truncate(refreshInterval).Unix())
	if last, _ := m.savedVariables.Load(r.Name); last == version {
		return nil
	}
	m.savedVariables.Delete(r.Name) // a write that fails may still take effect
	read := func() ([]byte, error) { return m.readVariables(ctx, r.Name) }
	if err := m.Pool.SaveVariables(ctx, r.Spec.StoragePool, r.Name, read); err != nil {
		return fmt.Errorf("save the UEFI variables: %w", err)
	}
	m.savedVariables.Store(r.Name, version)
	return nil
}

// readVariables returns the encoded variables of a VM. It fails if this host no longer owns the record, as when a
// migration has begun while the pool was slow to respond.
func (m *Manager) readVariables(ctx context.Context, id string) ([]byte, error) {
	r, err := vm.Load(ctx, m.Store, id)
	if err != nil {
		return nil, fmt.Errorf("load the VM: %w", err)
	}
	if !isOwner(r) {
		return nil, errors.New("this host no longer owns the record")
	}
	state, err := m.Files.ReadAllState(r)
	if err != nil {
		return nil, fmt.Errorf("read the state: %w", err)
	}
	return uefivars.Copy{Variables: state.Live.FirmwareVars}.Encode()
}

// loadVariables returns the saved UEFI variables of r, or nil if it has none or they are damaged.
func (m *Manager) loadVariables(ctx context.Context, r *vm.Record) (*uefivars.Copy, error) {
	if !hasSharedVariables(r) {
		return nil, nil
	}
	data, err := m.Pool.LoadVariables(ctx, r.Spec.StoragePool, r.Name)
	if err != nil && !errors.Is(err, vm.ErrConflict) {
		return nil, fmt.Errorf("load the UEFI variables: %w", err)
	}
	var saved uefivars.Copy
	if err == nil {
		saved, err = uefivars.Decode(data, vm.MaxFirmwareVarsBytes)
	}
	if err != nil {
		m.Logger.WarnContext(ctx, "the latest UEFI variables are missing or damaged; using an earlier copy", "vm", r.Name, "error", err)
		return nil, nil
	}
	return &saved, nil
}
