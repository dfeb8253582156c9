package storage

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"time"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/uefivars"
	"freehold.dev/freehold/internal/metal/vm"
)

// AllDeviceState is all that a VM whose disks are shared keeps on its host.
type AllDeviceState struct {
	Live DeviceState `json:"live,omitzero"`
	// RestorePoints is keyed by ID.
	RestorePoints map[string]DeviceState `json:"restore_points,omitempty"`
	// Restore is what an unfinished restore has prepared.
	Restore DeviceState `json:"restore,omitzero"`
}

// LiveStateVersion returns a value that changes whenever the VM's processes write to its [DeviceState].
func (d *Disks) LiveStateVersion(id string) (version string) {
	for _, f := range stateFiles {
		if info, err := os.Lstat(filepath.Join(d.dir(id), f.live)); err == nil {
			// A later write in the same tick would not change the time, so such a version must not last.
			recent := time.Since(info.ModTime()) < fsutil.TimestampTick
			version += fmt.Sprintln(f.live, info.Size(), info.ModTime().UnixNano(), recent)
		}
	}
	return version
}

// ReadAllState returns the state of r. It does not need the VM's lock.
func (d *Disks) ReadAllState(r *vm.Record) (all AllDeviceState, err error) {
	// A restore moves these files to the live ones, so they must be read first.
	if all.Restore, err = readState(d.restoreDir(r.Name), func(f stateFile) string { return f.copyName(nextLabel) }); err != nil {
		return all, err
	}
	all.RestorePoints = map[string]DeviceState{}
	for _, p := range r.Spec.RestorePoints {
		if all.RestorePoints[p.ID], err = readState(d.dir(r.Name), func(f stateFile) string { return f.copyName(labelOf(p)) }); err != nil {
			return all, err
		}
	}
	all.Live, err = d.readLiveState(r.Name)
	return all, err
}

// InstallAllState gives r, which must have no process, the state that another host has read. It is idempotent. The
// caller must hold the VM's lock.
func (d *Disks) InstallAllState(r *vm.Record, all AllDeviceState) error {
	dir := d.dir(r.Name)
	if err := fsutil.EnsureDir(dir, 0o710, d.GID); err != nil {
		return fmt.Errorf("create VM directory: %w", err)
	}
	errs := []error{all.Live.save(dir, nextLabel)}
	for _, p := range r.Spec.RestorePoints {
		errs = append(errs, all.RestorePoints[p.ID].save(dir, labelOf(p)))
	}
	restoring := r.Spec.CheckNoRestore() != nil
	if restoring {
		errs = append(errs, fsutil.EnsureDir(d.restoreDir(r.Name), 0o710, d.GID), all.Restore.save(d.restoreDir(r.Name), nextLabel))
	}
	if err := errors.Join(errs...); err != nil {
		return err
	}
	return d.installState(r, dir)
}

// PermitSaver lets the saver of a VM write its UEFI variables to the pool. See [uefivars.Permit].
func (d *Disks) PermitSaver(id, migration string) error {
	return uefivars.Permit(filepath.Join(d.dir(id), vm.FirmwareVarsFile), migration)
}

// RevokeSaver undoes PermitSaver. See [uefivars.Revoke].
func (d *Disks) RevokeSaver(id string) error {
	return uefivars.Revoke(filepath.Join(d.dir(id), vm.FirmwareVarsFile))
}

func (d *Disks) tpmSocket(id string) string { return filepath.Join(d.dir(id), vm.TPMSocket) }

// ListenTPM creates the [vm.TPMSocket] of r, to which only its user can connect. It replaces an earlier one atomically,
// because the proxy does not wait for a save while there is none. The socket remains when the listener is closed.
func (d *Disks) ListenTPM(ctx context.Context, r *vm.Record) (net.Listener, error) {
	path := d.tpmSocket(r.Name)
	next := path + ".new"
	if err := errors.Join(fsutil.EnsureDir(d.dir(r.Name), 0o710, d.GID), fsutil.Remove(next)); err != nil {
		return nil, fmt.Errorf("prepare the VM directory: %w", err)
	}
	listener, err := fspath.Listen(ctx, next)
	if err != nil {
		return nil, fmt.Errorf("create the socket: %w", err)
	}
	owner := d.ownerOf(r)
	err = errors.Join(os.Chmod(next, 0o600), os.Chown(next, owner.UID, owner.GID))
	if err == nil {
		err = os.Rename(next, path)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("install the socket: %w", err), listener.Close())
	}
	return listener, nil
}

// HasTPMSocket reports whether a VM has a [vm.TPMSocket].
func (d *Disks) HasTPMSocket(id string) bool { return exists(d.tpmSocket(id)) }

// RemoveTPMSocket deletes the [vm.TPMSocket] of a VM, if it has one.
func (d *Disks) RemoveTPMSocket(id string) error { return fsutil.Remove(d.tpmSocket(id)) }
