package controller

import (
	"context"
	"errors"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

// perform executes an action. All policy is in [vm.Decide].
func (c *Controller) perform(ctx context.Context, a vm.Action, r *vm.Record, obs vm.Observation, cached *cache) error {
	id := r.Name
	bytes := r.Spec.DiskMiB << 20
	if vm.RetriesDiskChange(r, a) && c.cfg.Exporting(id) {
		// A change that keeps failing would otherwise end every backup.
		return busyf("failed to %s; the next attempt waits for the backup in progress", a)
	}
	if drainsDisks(a) && obs.Instance.State != vm.Absent {
		if err := c.cfg.Shared.CheckDrain(ctx, id); err != nil {
			return err
		}
	}
	if a != vm.DoDetachVolumes { // which can wait for the guest to unmount them indefinitely
		if err := c.cfg.MakeWay(ctx, id, a); err != nil {
			return err
		}
	}
	switch a {
	case vm.DoAdmit:
		return c.admit(ctx, r)
	case vm.DoFetchImage:
		return c.fetch(ctx, r, cached)
	case vm.DoPinImage:
		cached.imagePinned = true
		if err := errors.Join(c.fetch(ctx, r, cached), c.pinCDs(ctx, r, cached)); err != nil {
			c.cfg.Logger.WarnContext(ctx, "failed to pin VM image", "vm", id, "error", err)
		}
		return nil
	case vm.DoCreateDisk:
		return c.createDisk(ctx, r, *obs.Image, cached)
	case vm.DoGrowDisk:
		_, err := c.cfg.Storage.Grow(ctx, id, bytes)
		return err
	case vm.DoGrowLiveDisk:
		// This reserves the additional space.
		if _, err := c.ensureDisk(ctx, r, *obs.Image, bytes); err != nil {
			return err
		}
		return c.cfg.Hypervisor.GrowDisk(ctx, id, bytes)
	case vm.DoLimitDisk:
		return c.cfg.Hypervisor.LimitDisk(ctx, id, r.Spec.DiskLimits)
	case vm.DoAttachVolumes:
		return c.attachVolumes(ctx, r)
	case vm.DoDetachVolumes:
		return c.detachVolumes(ctx, r, obs)
	case vm.DoCloseDisks:
		return c.closeSharedDisks(ctx, r)
	case vm.DoLoadCDs:
		return c.loadCDs(ctx, r, obs.Instance, cached)
	case vm.DoRestore:
		return c.restore(ctx, r)
	case vm.DoRecover:
		return c.cfg.Failover.InstallState(ctx, r)
	case vm.DoAttach:
		return c.attach(ctx, r, cached)
	case vm.DoDetach, vm.DoRemoveNetwork:
		cached.link = nil
		return c.cfg.Network.Remove(ctx, r.Spec.Slot)
	case vm.DoLaunch:
		return c.launch(ctx, r, obs, cached)
	case vm.DoUpdateGuest:
		return c.updateGuest(ctx, r, cached)
	case vm.DoInstallKeys:
		c.installKeys(ctx, r, cached)
		return nil
	case vm.DoThaw:
		_, err := c.thaw(ctx, r)
		return err
	case vm.DoPowerButton:
		cached.shutdownRequestedAt = c.cfg.Now()
		c.logShutdownError(ctx, id, a, c.cfg.Hypervisor.PowerButton(ctx, id))
		return nil
	case vm.DoKill:
		return c.cfg.Hypervisor.Kill(ctx, id)
	case vm.DoPause:
		return c.cfg.Hypervisor.Pause(ctx, id)
	case vm.DoResume:
		err := c.resume(ctx, r, obs)
		if r.Status.Checkpoint.StopDeadline != nil && err != nil {
			cached.shutdownRequestedAt = c.cfg.Now()
			c.logShutdownError(ctx, id, a, err)
			return nil
		}
		return err
	case vm.DoRemoveRuntime:
		return c.removeRuntime(ctx, id)
	case vm.DoRemoveDisk:
		if err := c.tearDownSharedDisks(ctx, r); err != nil {
			return err
		}
		*cached = cache{} // a new VM with this ID must not inherit cached state
		if err := c.tearDownVolumes(r); err != nil {
			return err
		}
		return c.removeDisk(ctx, id)
	case vm.DoRemoveRecord:
		return c.removeRecord(ctx, r)
	}
	return fmt.Errorf("unknown action %q", a)
}

// logShutdownError logs a failed graceful shutdown step. The failure is otherwise ignored, because the
// VM is killed at the stop deadline.
func (c *Controller) logShutdownError(ctx context.Context, id string, a vm.Action, err error) {
	if err != nil {
		c.cfg.Logger.WarnContext(ctx, "failed to request guest shutdown", "vm", id, "action", a, "error", err)
	}
}

// restore carries out a committed restore.
func (c *Controller) restore(ctx context.Context, r *vm.Record) error {
	// An interrupted launch must not start later with the former disks.
	if err := c.cfg.Hypervisor.Kill(ctx, r.Name); err != nil {
		return fmt.Errorf("cancel a pending launch: %w", err)
	}
	// A host that recovers the VM must know to replace the remaining disks.
	if err := c.saveForFailover(ctx, r); err != nil {
		return err
	}
	if err := c.cfg.Storage.Restore(ctx, r); err != nil {
		return err
	}
	return c.cfg.Store.Update(headroom.Allow(ctx), func(tx store.Tx) error { return vm.CompleteRestore(tx, r.Name) })
}

// admit checks and reserves capacity in one transaction.
func (c *Controller) admit(ctx context.Context, r *vm.Record) error {
	total, err := c.cfg.Host.Total(ctx)
	if err != nil {
		return fmt.Errorf("get host capacity: %w", err)
	}
	return c.cfg.Store.Update(ctx, func(tx store.Tx) error {
		fresh, err := vm.Records.Get(tx, r.Name)
		if err != nil {
			return err
		}
		if err := vm.Admit(tx, total, fresh); err != nil {
			return err
		}
		fresh.Status.Checkpoint.Admitted = true
		return vm.Records.Update(tx, fresh)
	})
}

func (c *Controller) fetch(ctx context.Context, r *vm.Record, cached *cache) error {
	var files image.Files
	if r.Spec.NeedsImage() || !r.Status.Checkpoint.HasDisk {
		var err error
		if files, err = c.cfg.Images.Ensure(ctx, r.Spec.Image, r.Name); err != nil {
			return err
		}
	}
	cached.image = &files
	cached.imagePinned = true
	return nil
}

// attach configures the VM's network. If the host cannot claim a new public address, the VM keeps the former
// one, so that it still starts and has its network services after a restart of the host or the daemon.
func (c *Controller) attach(ctx context.Context, r *vm.Record, cached *cache) error {
	want := network.Attachment{
		ID: r.Name, Slot: r.Spec.Slot, MAC: r.Spec.MAC, UID: r.Spec.UID(c.cfg.UIDBase), Spec: r.Spec.Network,
		Standby: r.Spec.Hold().Standby(), Probe: vm.MustProbe(r), Epoch: r.Spec.Epoch(), Bridged: vm.DevicesOf(r).BridgedNICs,
	}
	link, err := c.cfg.Network.Ensure(ctx, want)
	var addressFault error
	if network.IsAddressUnavailable(err) && vm.AwaitsAddress(r) {
		if cached.addressFault == nil {
			c.cfg.Logger.WarnContext(ctx, "failed to claim the new public address", "vm", r.Name, "error", err)
		}
		addressFault = err
		want.Spec.PublicIPv4 = r.Status.Checkpoint.PublicIPv4
		want.Probe = r.Status.Checkpoint.Process == nil // a running guest keeps its address
		link, err = c.cfg.Network.Ensure(ctx, want)
		if network.IsAddressUnavailable(err) {
			err = addressFault // the client can act only on the address in the spec
		}
	}
	cached.addressFault = addressFault
	if err != nil {
		cached.link = nil // the old network may be partly replaced, so attach again even if the spec is reverted
		return err
	}
	cached.link = &link
	cached.linkDigest = vm.NetworkDigest(r)
	cached.linkedAt = c.cfg.Now()
	return nil
}

func (c *Controller) launch(ctx context.Context, r *vm.Record, obs vm.Observation, cached *cache) error {
	// This also interrupts background flattening, which locks the disks.
	disk, err := c.ensureDisk(ctx, r, *obs.Image, obs.Disk.Bytes)
	if err != nil {
		return err
	}
	volumes, err := c.grantVolumes(ctx, r)
	if err != nil {
		return err
	}
	cds, err := c.fetchCDs(ctx, r)
	if err != nil {
		return err
	}
	data := vm.GuestDataOf(r, c.cfg.UIDBase)
	seed, err := c.cfg.Guest.Seed(ctx, data)
	if err != nil {
		return err
	}
	c.cfg.Guest.Update(data)
	cached.seedDigest = data.Digest()
	cached.served = guestVersion{data.Version, data.Digest()}
	cached.shutdownRequestedAt = time.Time{}
	cached.keys = keyAttempts{}
	process := r.Spec.NextProcess()
	m := vm.Machine{
		ID: r.Name, Slot: r.Spec.Slot, RestartGeneration: process.RestartGeneration, Compute: process.Compute,
		Paused: r.Spec.Hold() != vm.HoldNone, Incoming: r.Spec.Hold() == vm.HoldIncoming,
		Boot: r.Spec.Image.Boot, Kernel: obs.Image.Kernel, Initrd: obs.Image.Initrd, Cmdline: r.Spec.Image.Cmdline,
		Disk: disk, DiskLimits: r.Spec.DiskLimits, Volumes: volumes, CDs: cds, Seed: seed, MAC: r.Spec.MAC, Link: *obs.Link,
	}
	hadRun := r.Status.Checkpoint.HasRun
	m.Hardware, err = c.recordLaunch(ctx, r, m)
	if errors.Is(err, store.ErrConflict) {
		return nil // the spec changed concurrently, so decide again
	}
	if err != nil {
		return err
	}
	err = c.saveForFailover(ctx, r)
	if err == nil {
		err = c.cfg.Hypervisor.Launch(ctx, m)
	}
	if err != nil && !errors.Is(err, vm.ErrConflict) {
		// A stale image or link may have caused the failure, so resolve both again.
		cached.image = nil
		cached.link = nil
		r.Status.Checkpoint.HasRun = hadRun // stored together with the failure
	}
	if err != nil {
		return err
	}
	c.cfg.Console.Attach(r.Name)
	return nil
}

// recordLaunch chooses the hardware for a launch of m. It saves that, and that the guest may have run,
// in the VM's status, both in the store and in r.
func (c *Controller) recordLaunch(ctx context.Context, r *vm.Record, m vm.Machine) (vm.Hardware, error) {
	status := r.Status
	m.Hardware.UUID = r.Spec.Identity.UUID
	if pinned := status.Checkpoint.Hardware; pinned != nil {
		m.Hardware = *pinned
	}
	m.Hardware.Devices = vm.DevicesOf(r)
	hw, err := c.cfg.Hypervisor.PinHardware(ctx, m, r.Spec.Image.Firmware)
	if err != nil {
		return hw, err
	}
	status.Checkpoint.Hardware = &hw
	status.Checkpoint.HasRun = true
	return hw, c.updateStatus(ctx, r, status)
}

// updateGuest writes the seed for the next boot and serves the same data to the running guest.
func (c *Controller) updateGuest(ctx context.Context, r *vm.Record, cached *cache) error {
	data := vm.GuestDataOf(r, c.cfg.UIDBase)
	if _, err := c.cfg.Guest.Seed(ctx, data); err != nil {
		return err
	}
	c.cfg.Guest.Update(data)
	cached.seedDigest = data.Digest()
	cached.served = guestVersion{data.Version, data.Digest()}
	return nil
}

// installKeys makes one attempt and schedules the next; the observation shows whether it worked.
// The delay grows only linearly, because the agent of a booting guest can take minutes to start.
func (c *Controller) installKeys(ctx context.Context, r *vm.Record, cached *cache) {
	ctx, cancel := context.WithTimeout(ctx, vm.ApplyTimeout)
	defer cancel()
	c.cfg.Guest.InstallKeys(ctx, vm.GuestDataOf(r, c.cfg.UIDBase))
	cached.keys.count++
	delay := min(time.Duration(cached.keys.count)*vm.ApplyTimeout, vm.MaxRetryDelay)
	cached.keys.retryAt = c.cfg.Now().Add(delay)
}

func (c *Controller) removeRuntime(ctx context.Context, id string) error {
	if err := c.cfg.Hypervisor.Kill(ctx, id); err != nil {
		return err
	}
	if err := c.cfg.Console.Remove(ctx, id); err != nil {
		return err
	}
	return c.cfg.Hypervisor.Remove(ctx, id)
}

func (c *Controller) removeDisk(ctx context.Context, id string) error {
	if err := c.cfg.Guest.Remove(ctx, id); err != nil {
		return err
	}
	if err := c.cfg.Storage.Remove(ctx, id); err != nil {
		return err
	}
	return c.cfg.Images.Release(ctx, id)
}

// removeRecord finalizes a VM and wakes the VMs that are waiting for capacity.
func (c *Controller) removeRecord(ctx context.Context, r *vm.Record) error {
	err := c.cfg.Store.Update(headroom.Allow(ctx), func(tx store.Tx) error {
		fresh, err := vm.Records.Get(tx, r.Name)
		if err != nil {
			return err
		}
		return vm.Finalize(tx, fresh)
	})
	if err != nil {
		return err
	}
	waiting, err := vm.LoadAll(ctx, c.cfg.Store)
	if err != nil {
		return fmt.Errorf("list VMs that wait for capacity: %w", err)
	}
	for _, other := range waiting {
		if !other.Status.Checkpoint.Admitted && other.Name != r.Name {
			c.cfg.Wake(other.Name)
		}
	}
	return nil
}

// retryDelay returns how long to wait after a failed action, unless the VM is woken earlier.
func retryDelay(action vm.Action, cause error, next vm.Status, now time.Time) time.Duration {
	if errors.Is(cause, image.ErrFetching) {
		return resyncInterval
	}
	if action == vm.DoAdmit {
		return admitInterval
	}
	if f := next.Checkpoint.Failures[action]; f.RetryAt.After(now) {
		return min(f.RetryAt.Sub(now), vm.MaxRetryDelay)
	}
	return vm.MinRetryDelay
}
