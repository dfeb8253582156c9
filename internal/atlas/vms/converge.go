package vms

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/volumes"
)

// converge sends the host each part of the spec that it lacks. pool is the storage pool in the spec.
func (r *run) converge(ctx context.Context, seen *metalv1.VM, pool atlas.Pool) (v verdict, err error) {
	vm := r.vm
	addressWait, err := r.advanceAddress(ctx, seen)
	if err != nil {
		return v, err
	}
	network, err := r.nextNetwork(ctx, seen)
	if err != nil {
		return v, err
	}
	set, err := r.loadVolumes(ctx)
	if err != nil {
		return v, err
	}
	if err := r.confirmRestore(ctx, seen, set); err != nil {
		return v, err
	}
	attachments, missing := set.Attachments(seen.Desired.Volumes)
	volumesChanged := !slices.Equal(attachments, seen.Desired.Volumes)
	var (
		sent    []action
		blocked *verdict
		refused *volumes.Wait
		// deferred is the volume that a start or restart waits for. The guest would otherwise write to its boot disk instead.
		deferred *volumes.Wait
	)
	observe(vm, seen)
	if err := r.keepKernel(ctx, &seen.Desired); err != nil {
		return v, err
	}
	devices, err := r.loadDevices(ctx, &seen.Desired)
	if err != nil {
		return v, err
	}
	releaseNICs(vm, seen, devices)
	lacksDevice := devices.wait.reason != ""
	hostLacksSpec := lacksDevice || vm.Status.TargetStoragePool != "" || volumesChanged || decide(vm, &seen.Desired, network, devices, false) != doNothing
	if err := r.publish(ctx, seen, hostLacksSpec); err != nil {
		return v, err
	}
	moving, err := r.moveDisk(ctx, seen, pool)
	if err != nil {
		return v, err
	}
	if volumesChanged {
		if seen, refused, err = r.setVolumes(ctx, seen, attachments); err != nil {
			return v, err
		}
	}
	for {
		observe(vm, seen)
		next := decide(vm, &seen.Desired, network, devices, blocked != nil || moving != nil)
		if boots(next, &seen.Desired) && (lacksDevice || moving != nil || atlas.AwaitsRestore(&vm.Metadata)) {
			break
		}
		preparing := seen.Restore != nil && seen.Restore.State == metalv1.RestorePreparing
		if preparing && next == doPower && boots(next, &seen.Desired) {
			blocked = new(waiting(paceFast, reasonRestoring, "the VM starts when its restore has completed or is canceled"))
			break
		}
		if boots(next, &seen.Desired) && lacksVolume(&vm.Spec, &seen.Desired) {
			deferred = cmp.Or(refused, missing)
		} else if boots(next, &seen.Desired) {
			deferred = set.Blank()
		}
		if next == doNothing || deferred != nil {
			break
		}
		if slices.Contains(sent, next) {
			return waiting(paceSlow, reasonHostError, "host %s accepted a change but does not report it; check its version", vm.Status.Host), nil
		}
		// These determine whether a restart is due, so they must be durable before the host is changed.
		if vm.Status.Restarts != r.stored.Restarts || vm.Status.HostRestarts != r.stored.HostRestarts {
			if err := r.save(ctx); err != nil {
				return v, err
			}
		}
		if next == doResize {
			seen, blocked, err = r.resize(ctx, seen)
		} else {
			seen, err = fromHost(r.send(ctx, next, &seen.Desired, network, devices))
		}
		switch {
		case err != nil:
			return v, err
		case blocked != nil && !blocked.stalled:
			return *blocked, nil // a restart waits for the migration, to apply the new size
		case next == doRestart:
			vm.Status.Restarts = vm.Spec.Restarts
		}
		if next != doResize || blocked == nil {
			sent = append(sent, next)
		}
	}
	vm.Status.Manifest.Pending = blocked != nil || refused != nil || deferred != nil || lacksDevice || moving != nil
	if err := r.refreshURLs(ctx, seen, devices); err != nil {
		return v, err
	}
	if err := r.confirmAddress(ctx, seen); err != nil {
		return v, err
	}
	v = readinessWithVolumes(vm, seen, deferred, cmp.Or(refused, set.Unattached(seen.Desired.Volumes)))
	changed := len(sent) > 0 || (volumesChanged && refused == nil)
	switch {
	case moving != nil:
		return *moving, nil
	case addressWait.reason != "" && (seen.Observed.Error == nil || addressTaken(&seen.Observed)):
		return addressWait, nil
	case addressTaken(&seen.Observed):
		return r.resolveConflict(ctx, seen.Observed.Error)
	case blocked != nil:
		if v.pace == paceFast {
			blocked.pace = paceFast
		}
		return *blocked, nil
	case lacksDevice && seen.Observed.Error == nil:
		return devices.wait, nil
	case changed && seen.Observed.Generation != seen.Desired.Generation:
		return inProgress(vm), nil // the response shows what the host observed before the request
	case v.refused():
		return v, r.relocate(ctx, v)
	case seen.Observed.Error != nil:
		return v, nil
	}
	return r.readinessWithRestore(ctx, seen, v)
}

func (r *run) send(ctx context.Context, a action, d *metalv1.Desired, network metalv1.NetworkSpec, devices *devicePlan) (seen *metalv1.VM, err error) {
	s := &r.vm.Spec
	switch a {
	case doPower:
		seen, err = r.client.SetPower(ctx, r.id, metalv1.PowerState(s.Power))
	case doNetwork:
		seen, err = r.client.SetNetwork(ctx, r.id, network)
	case doSSHKeys:
		seen, _, err = r.client.SetSSHKeys(ctx, r.id, s.SSHKeys)
	case doMetadata:
		seen, _, err = r.client.SetMetadata(ctx, r.id, s.Metadata)
	case doDiskLimits:
		seen, err = r.client.SetDiskWithLimits(ctx, r.id, d.DiskMiB, metalv1.DiskLimits(s.DiskLimits))
	case doDevices:
		seen, err = r.client.SetDevices(ctx, r.id, metalv1.DeviceUpdate{Devices: devices.devices, CDs: r.signedDiscs(devices)})
	case doRestart:
		seen, err = r.client.RestartVM(ctx, r.id)
	default:
		err = fmt.Errorf("unknown action %d", a)
	}
	return seen, err
}
