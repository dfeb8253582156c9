package controller

import (
	"context"
	"errors"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/vm"
)

// mountsTimeout is how long a guest agent has to list the guest's mounts.
const mountsTimeout = 5 * time.Second

// grantVolumes lets the VM's process open the volumes that it is launched with.
func (c *Controller) grantVolumes(ctx context.Context, r *vm.Record) ([]vm.VolumeDevice, error) {
	var devices []vm.VolumeDevice
	for _, a := range r.Spec.WantedVolumes() {
		device, err := c.grantVolume(ctx, r, a)
		if err != nil {
			return nil, err
		}
		devices = append(devices, device)
	}
	return devices, nil
}

func (c *Controller) grantVolume(ctx context.Context, r *vm.Record, a vm.Attachment) (vm.VolumeDevice, error) {
	disk, shared := a.SharedDisk()
	if !shared {
		return c.cfg.Volumes.Grant(a, r.Spec.UID(c.cfg.UIDBase))
	}
	socket, err := c.cfg.Shared.Open(ctx, r, disk)
	return vm.VolumeDevice{Attachment: a, Path: socket}, err
}

func (c *Controller) revokeVolume(ctx context.Context, r *vm.Record, a vm.Attachment) error {
	if a.StoragePool != "" {
		return c.cfg.Shared.Close(ctx, r.Spec.Slot, a.LUN)
	}
	return c.cfg.Volumes.Revoke(a.ID)
}

// attachVolumes plugs in and grows the volumes of a process, continuing past individual failures.
func (c *Controller) attachVolumes(ctx context.Context, r *vm.Record) error {
	var errs []error
	for _, a := range r.Status.PendingVolumes(r.Spec) {
		device, err := c.grantVolume(ctx, r, a)
		if err == nil {
			err = c.cfg.Hypervisor.PlugVolume(ctx, r.Name, device)
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// detachVolumes releases the unwanted volumes, continuing past individual failures.
func (c *Controller) detachVolumes(ctx context.Context, r *vm.Record, obs vm.Observation) error {
	if obs.Instance.State == vm.Absent {
		// An interrupted launch must not start later with these volumes.
		if err := c.cfg.Hypervisor.Kill(ctx, r.Name); err != nil {
			return fmt.Errorf("cancel a pending launch: %w", err)
		}
	}
	var errs []error
	for _, a := range r.Spec.UnwantedVolumes() {
		errs = append(errs, c.detachVolume(ctx, r, obs, a))
	}
	return errors.Join(errs...)
}

func (c *Controller) detachVolume(ctx context.Context, r *vm.Record, obs vm.Observation, a vm.Attachment) error {
	if _, plugged := obs.Volumes[a.LUN]; plugged {
		if err := c.checkUnmounted(ctx, r, obs, a); err != nil {
			return err
		}
	}
	if err := c.cfg.MakeWay(ctx, r.Name, vm.DoDetachVolumes); err != nil {
		return err
	}
	if obs.Instance.State != vm.Absent {
		if err := c.cfg.Hypervisor.UnplugVolume(ctx, r.Name, a.LUN); err != nil {
			return fmt.Errorf("unplug volume %s: %w", a.ID, err)
		}
	}
	c.cfg.Storage.Interrupt(r.Name)
	if err := c.revokeVolume(ctx, r, a); err != nil {
		return err
	}
	// Detaching is the first step of deleting a volume to free space.
	return c.cfg.Store.Update(headroom.Allow(ctx), func(tx store.Tx) error { return vm.ReleaseVolume(tx, r.Name, a) })
}

// checkUnmounted returns vm.ErrVolumeBusy if the guest has an agent, unless that confirms that the volume
// is not mounted.
func (c *Controller) checkUnmounted(ctx context.Context, r *vm.Record, obs vm.Observation, a vm.Attachment) error {
	connected, err := c.cfg.Hypervisor.AgentConnected(ctx, r.Name)
	if err != nil {
		return fmt.Errorf("look for a guest agent: %w", err)
	}
	if !connected && !r.Status.Checkpoint.HadAgent {
		return nil
	}
	if obs.Instance.State != vm.Running {
		return busyf("volume %s may be mounted in the paused guest; resume or stop the VM", a.Name)
	}
	ctx, cancel := context.WithTimeout(ctx, mountsTimeout)
	defer cancel()
	mountPoint, err := c.cfg.Guest.MountPoint(ctx, vm.GuestDataOf(r, c.cfg.UIDBase), a.LUN)
	if err != nil {
		return errors.Join(busyf("volume %s may be mounted, and the guest agent does not respond; restart the agent or stop the VM", a.Name), err)
	}
	if mountPoint != "" {
		return busyf("volume %s is mounted at %.200q; unmount it or stop the VM", a.Name, mountPoint)
	}
	return nil
}

// IsUnmounted reports whether the guest has an agent, and that confirms that the volume at lun is not mounted.
func (c *Controller) IsUnmounted(ctx context.Context, r *vm.Record, lun int) bool {
	ctx, cancel := context.WithTimeout(ctx, mountsTimeout)
	defer cancel()
	if connected, err := c.cfg.Hypervisor.AgentConnected(ctx, r.Name); err != nil || !connected {
		return false
	}
	mountPoint, err := c.cfg.Guest.MountPoint(ctx, vm.GuestDataOf(r, c.cfg.UIDBase), lun)
	return err == nil && mountPoint == ""
}

func busyf(format string, args ...any) error {
	return &vm.RejectedError{Err: vm.ErrVolumeBusy, Message: fmt.Sprintf(format, args...)}
}

// tearDownVolumes revokes or deletes the files of a deleted VM's volumes.
func (c *Controller) tearDownVolumes(r *vm.Record) error {
	c.cfg.Storage.Interrupt(r.Name)
	tearDown := c.cfg.Volumes.Revoke
	if r.Spec.DeletesVolumes() {
		tearDown = c.cfg.Volumes.Remove
	}
	for _, a := range r.Spec.Attachments {
		if a.StoragePool != "" {
			continue
		}
		if err := tearDown(a.ID); err != nil {
			return err
		}
	}
	return nil
}
