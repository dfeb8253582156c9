package storage

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/vm"
)

// DeviceState is what a VM stores outside its disks. A part that the VM does not have is empty.
type DeviceState struct {
	FirmwareVars, TPM []byte
}

// stateFile describes a part of [DeviceState].
type stateFile struct {
	what string
	// live is the path in the VM's directory that its processes use.
	live string
	// pattern matches the names of copies, which no disk can have. The asterisk stands for the copy's label.
	pattern  string
	maxBytes int64
	field    func(*DeviceState) *[]byte
}

var stateFiles = []stateFile{
	{"UEFI variables", vm.FirmwareVarsFile, "vars.*.fd", vm.MaxFirmwareVarsBytes, func(s *DeviceState) *[]byte { return &s.FirmwareVars }},
	{"TPM state", vm.TPMStateFile, "tpm.*.state", vm.MaxTPMStateBytes, func(s *DeviceState) *[]byte { return &s.TPM }},
}

// nextLabel marks the copy that a migration or a restore turns into the live file.
const nextLabel = "next"

func labelOf(p vm.RestorePoint) string { return strconv.Itoa(p.Layers[metalv1.BootDiskName]) }

func (f stateFile) copyName(label string) string { return strings.Replace(f.pattern, "*", label, 1) }

// DeviceState returns the state at a restore point, or the present one if restorePoint is empty. It returns
// vm.ErrConflict if the state of the TPM is lost. The caller must hold the VM's lock.
func (d *Disks) DeviceState(r *vm.Record, restorePoint string) (DeviceState, error) {
	if restorePoint == "" {
		state, err := d.readLiveState(r.Name)
		hw := r.Status.Checkpoint.Hardware
		hadTPM := hw != nil && hw.HasTPMState
		if err == nil && hadTPM && len(state.TPM) == 0 {
			err = vm.ErrTPMStateLost
		}
		return state, err
	}
	p, ok := r.Spec.RestorePoint(restorePoint)
	if !ok {
		return DeviceState{}, conflictf("the virtual machine has no restore point %s", restorePoint)
	}
	state, err := readState(d.dir(r.Name), func(f stateFile) string { return f.copyName(labelOf(p)) })
	if err == nil && p.HasTPMState && len(state.TPM) == 0 {
		err = conflictf("restore point %s has lost the state of the TPM", p.ID)
	}
	return state, err
}

func (d *Disks) readLiveState(id string) (DeviceState, error) {
	return readState(d.dir(id), func(f stateFile) string { return f.live })
}

func readState(dir string, name func(stateFile) string) (state DeviceState, _ error) {
	for _, f := range stateFiles {
		data, err := fsutil.ReadUntrusted(filepath.Join(dir, name(f)), f.maxBytes)
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return DeviceState{}, conflictf("read the %s: %v", f.what, err)
		}
		*f.field(&state) = data
	}
	return state, nil
}

// save durably replaces the copies in dir that have the label.
func (s DeviceState) save(dir, label string) (err error) {
	for _, f := range stateFiles {
		path := filepath.Join(dir, f.copyName(label))
		if data := *f.field(&s); len(data) > 0 {
			err = atomicfile.Write(path, data, 0o600)
		} else {
			err = fsutil.Remove(path)
		}
		if err != nil {
			return fmt.Errorf("save the %s: %w", f.what, fsutil.StripPath(err))
		}
	}
	return nil
}

// stateCopies returns the paths of a VM's copies that have the label.
func (d *Disks) stateCopies(id, label string) (paths []string) {
	for _, f := range stateFiles {
		if path := filepath.Join(d.dir(id), f.copyName(label)); exists(path) {
			paths = append(paths, path)
		}
	}
	return paths
}

// exportState returns the paths of copies of the present state. The live files cannot be sent, because the VM's
// user could replace them meanwhile.
func (d *Disks) exportState(id string) ([]string, error) {
	state, err := d.readLiveState(id)
	if err != nil {
		return nil, err
	}
	// Replacing a copy takes space for both, which the host may lack.
	copied, err := readState(d.dir(id), func(f stateFile) string { return f.copyName(nextLabel) })
	upToDate := err == nil && slices.Equal(copied.FirmwareVars, state.FirmwareVars) && slices.Equal(copied.TPM, state.TPM)
	if !upToDate {
		err = state.save(d.dir(id), nextLabel)
	}
	if fsutil.IsFull(err) {
		return nil, ErrFull
	}
	return d.stateCopies(id, nextLabel), err
}

func isStateCopy(name string) bool {
	return slices.ContainsFunc(stateFiles, func(f stateFile) bool {
		matches, _ := filepath.Match(f.pattern, name) // the pattern is valid
		return matches
	})
}

// installState moves the next state from dir into place. The VM must have no process.
func (d *Disks) installState(r *vm.Record, dir string) error {
	for _, f := range stateFiles {
		next := filepath.Join(dir, f.copyName(nextLabel))
		if !exists(next) {
			continue
		}
		live := filepath.Join(d.dir(r.Name), f.live)
		if parent := filepath.Dir(live); parent != d.dir(r.Name) {
			// The VM's user may have left anything there.
			if err := errors.Join(os.RemoveAll(parent), fsutil.EnsureDir(parent, 0o700, d.GID)); err != nil {
				return fmt.Errorf("replace the directory of the %s: %w", f.what, fsutil.StripPath(err))
			}
		}
		if err := installFile(next, live, d.ownerOf(r)); err != nil {
			return fmt.Errorf("install the %s: %w", f.what, err)
		}
	}
	return nil
}

// pruneState deletes the copies that belong to no restore point. The VM must not be migrating.
func (d *Disks) pruneState(r *vm.Record) error {
	for _, f := range stateFiles {
		paths, err := fspath.Glob(d.dir(r.Name), f.pattern)
		for _, path := range paths {
			uses := func(p vm.RestorePoint) bool { return f.copyName(labelOf(p)) == filepath.Base(path) }
			if !slices.ContainsFunc(r.Spec.RestorePoints, uses) {
				err = errors.Join(err, fsutil.Remove(path))
			}
		}
		if err != nil {
			return fmt.Errorf("remove unused %s: %w", f.what, err)
		}
	}
	return nil
}
