package daemon

import (
	"cmp"
	"errors"
	"path/filepath"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/host"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

// The functions in this file derive faults from memory and from the kernel, never from the store, so
// that they work when the disk does not.

// hostFaults returns what keeps the host from running VMs properly.
func (d *daemon) hostFaults() (faults []metalv1.Fault) {
	disk := host.CheckDisk(d.cfg.BaseDir)
	for _, dir := range host.DataDirs(d.cfg.BaseDir) {
		disk = cmp.Or(disk, host.CheckDisk(dir))
	}
	for _, err := range []error{cmp.Or(disk, d.controller.StoreFault()), d.network.HostFault(), d.host.MeshFault()} {
		if err != nil {
			faults = append(faults, d.faultOf(err))
		}
	}
	return faults
}

// guestDiskFault returns why guests cannot write to their disks, or nil.
func (d *daemon) guestDiskFault() error {
	err := host.CheckDisk(filepath.Join(d.cfg.BaseDir, "vms"))
	if errors.Is(err, host.ErrNoInodes) {
		return nil // their files already exist
	}
	return err
}

// overlay adds to a stored VM the faults and guest addresses that its status lacks.
func (d *daemon) overlay(r *vm.Record) {
	d.controller.Overlay(r)
	d.diskMoves.Overlay(r)
	r.Status.Interfaces = d.interfaces.Interfaces(r)
	// The fault of a shared disk takes precedence, because it also explains why a guest is stuck or QEMU does not respond.
	if err := d.shared.Fault(r.Name); err != nil && r.Status.Checkpoint.Process != nil {
		r.Status.Error = new(d.faultOf(err))
	}
	if r.Deleting() || r.Status.Error != nil {
		return
	}
	var err error
	switch r.Status.State {
	case metalv1.StateRunning:
		err = cmp.Or(d.networkFault(r), d.deviceFault(r), d.failover.Fault(r))
		if failure := d.hypervisor.BootFault(r.Name); failure != nil {
			r.Status.BootFailure = failure.Error()
		}
	case metalv1.StatePaused: // The host still answers for its address.
		err = d.network.AddressFault(r.Spec.Network.PublicIPv4)
	}
	if err != nil {
		r.Status.Error = new(d.faultOf(err))
	}
}

// deviceFault returns why the running VM r lacks its TPM or Secure Boot, or nil.
func (d *daemon) deviceFault(r *vm.Record) error {
	switch devices := vm.DevicesOf(r); {
	case devices.TPM && d.hypervisor.TPMFailed(r.Name):
		return errors.New("the TPM has failed; make sure that the host's disk has room, and restart the virtual machine")
	case devices.TPM && d.hypervisor.TPMHangs(r.Name):
		return errors.New("the TPM does not respond, because swtpm is stopped or stuck; restart the virtual machine")
	case devices.SecureBoot && d.hypervisor.SecureBootOff(r.Name):
		return errors.New("the guest's firmware has Secure Boot turned off; the next start turns it on again, " +
			"so make sure that the boot loader and kernel are signed, and restart the virtual machine")
	}
	return nil
}

// networkFault returns why the running VM r lacks a part of its network, or nil.
func (d *daemon) networkFault(r *vm.Record) error {
	if vm.DevicesOf(r).RoutedNIC == metalv1.NICNone {
		return d.network.Fault(r.Spec.Slot)
	}
	spec := &r.Spec.Network
	usesMesh := spec.MeshIPv4.IsValid() || spec.MeshIPv6.IsValid()
	if err := d.network.PathFault(*spec); err != nil {
		return err
	}
	if err := d.network.AddressFault(spec.PublicIPv4); err != nil {
		return err
	}
	if err := d.host.MeshFault(); err != nil && usesMesh {
		return err
	}
	return d.network.Fault(r.Spec.Slot)
}

func (d *daemon) faultOf(err error) metalv1.Fault {
	if taken, ok := errors.AsType[*network.ConflictError](err); ok {
		return taken.Fault()
	}
	return metalv1.Fault{Code: metalv1.CodeUnavailable, Message: redactPaths(err.Error(), d.cfg.BaseDir)}
}
