package vms

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/kernel/store"
)

// validateFailover checks that the disks of a VM with spec.failover are shared, or are moving to a shared pool.
func validateFailover(r store.Reader, s *atlasv1.VirtualMachineSpec) (errs field.ErrorList, _ error) {
	if !s.Failover {
		return nil, nil
	}
	check := func(what, poolName string) error {
		pool, err := atlas.LookupPool(r, poolName)
		if err == nil && !pool.Shared && !pool.Missing {
			detail := fmt.Sprintf("requires all disks to be in shared storage pools, but %s is in the pool %s; "+
				`choose another with --storage-pool (spec.storagePool) or, if the disk exists, move it with "freehold migrate"`, what, pool.Name)
			errs = append(errs, field.Forbidden(specPath.Child("failover"), detail))
		}
		return err
	}
	volumes, err := atlas.LookupVolumes(r, atlas.VolumeNames(s))
	err = errors.Join(err, check("the boot disk", s.StoragePool))
	for _, name := range atlas.VolumeNames(s) {
		if v := volumes[name]; v != nil {
			err = errors.Join(err, check("volume "+name, v.Spec.StoragePool))
		}
	}
	return errs, err
}

// withFailover adapts the verdict of a VM whose host is gone to its failover, and removes the FailedOver condition if
// it asks for none. loss says what has happened to the host.
func withFailover(vm *atlas.VM, v verdict, loss string) verdict {
	if !vm.Spec.Failover && !atlas.AwaitsRecovery(vm) {
		atlas.RemoveCondition(&vm.Status.Readiness, atlasv1.ConditionFailedOver)
		if vm.Status.SharedDisk {
			v.message += fmt.Sprintf(`; to start it on another host, run "freehold set vm %s --failover"`, vm.Name)
		}
		return v
	}
	v.stalled = false
	v.message = fmt.Sprintf("host %s %s, and the VM is waiting to fail over", vm.Status.Host, loss)
	c := meta.FindCondition(vm.Status.Conditions, atlasv1.ConditionFailedOver)
	switch {
	case c == nil:
	case c.Reason == atlasv1.ReasonUnusableRecord:
		v.message = fmt.Sprintf("host %s %s, and the VM cannot fail over: %s", vm.Status.Host, loss, c.Message)
	default:
		v.message += ": " + c.Message
	}
	return v
}

// recover has the VM's new host take it over. It returns errSuperseded once the host has the VM.
func (r *run) recover(ctx context.Context) (verdict, error) {
	s := &r.vm.Status
	s.State = atlasv1.StateUnknown
	v := waiting(paceFast, atlasv1.ReasonFailingOver, "%s", atlas.DescribeRecovery(r.vm))
	var stale bool
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		stale, err = atlas.IsStaleCopy(view, s.Host, r.id)
		return err
	})
	if err != nil || stale {
		return v, err // the host has only just joined again, and must discard its copy first
	}
	seen, err := r.client.GetVM(ctx, r.id)
	if slices.Contains(s.Failover.RefusedBy, s.Host) {
		return r.release(ctx, err)
	}
	if metal.ErrorCode(err) == metalv1.CodeNotFound {
		var recovery metalv1.Recovery
		if recovery, err = r.describeRecovery(ctx); err != nil {
			return verdict{}, err
		}
		seen, err = r.client.RecoverVM(ctx, r.id, recovery)
		if code := metal.ErrorCode(err); code != "" && code != metalv1.CodeStaleFence {
			return r.recoveryRefused(ctx, v, err)
		}
	}
	if err != nil {
		return verdict{}, hostError{err}
	}
	if seen.Migration != nil || tearingDown(&seen.Observed) {
		return v, nil // an aborted migration has left this copy, which is about to be removed
	}
	return verdict{}, r.updateAndRequeue(ctx, finishRecovery)
}

func finishRecovery(_ store.Tx, vm *atlas.VM) error {
	last := vm.Status.Failover
	vm.Status.Failover = &atlasv1.FailoverStatus{From: last.From, At: last.At, Starting: true, RefusedBy: last.RefusedBy, FailedOn: last.FailedOn}
	return nil
}

func (r *run) describeRecovery(ctx context.Context) (metalv1.Recovery, error) {
	vm := r.vm
	recovery := metalv1.Recovery{StoragePool: vm.Spec.StoragePool, Network: addresses.NetworkSpec(vm, r.cfg.Mesh)}
	if content := vm.Status.Content; content != nil {
		recovery.Image = new(r.cfg.ImageSpec(*content, r.host))
	}
	err := r.cfg.Store.View(ctx, func(view store.Reader) error {
		// Another leader may have moved the VM before this run set its fence.
		if err := r.checkUnchanged(view); err != nil {
			return err
		}
		volumes, err := atlas.FailoverVolumes(view, vm)
		for _, v := range volumes {
			attachment := metalv1.VolumeAttachment{ID: v.Status.ID, Name: v.Name}
			if a := atlas.Attachment(&vm.Spec, v.Name); a != nil {
				attachment.Name = atlas.DeviceName(*a)
			}
			recovery.Volumes = append(recovery.Volumes,
				metalv1.RecoveredVolume{VolumeAttachment: attachment, SizeMiB: atlas.VolumeMiB(v), StoragePool: v.Status.StoragePool})
		}
		return err
	})
	return recovery, err
}

// recoveryRefused tries another host if this one keeps refusing the VM. v is the verdict of an ordinary recovery.
func (r *run) recoveryRefused(ctx context.Context, v verdict, refusal error) (verdict, error) {
	failover := r.vm.Status.Failover
	if time.Since(failover.At) < atlas.KeyPatience { // the host may only lack its keys
		if len(failover.RefusedBy) > 0 { // every host may be refusing the VM in turn
			v.message += "; " + r.failed(refusal).message
		}
		return v, nil
	}
	if r.vm.Deleting() {
		return verdict{}, r.updateAndRequeue(ctx, finishRecovery)
	}
	err := r.updateAndRequeue(ctx, r.assignNextHost)
	if isNoFit(err) {
		return waiting(paceFast, reasonHostError, "cannot fail over to %s", r.failed(refusal).message), nil
	}
	return verdict{}, err
}

func isNoFit(err error) bool {
	_, noFit := errors.AsType[*placement.NoFitError](err)
	return noFit
}

// assignNextHost gives a VM that awaits recovery to another host. Its current host must not have a copy. It returns a
// [*placement.NoFitError] if there is no other.
func (r *run) assignNextHost(tx store.Tx, vm *atlas.VM) error {
	next := *vm.Status.Failover
	next.At = time.Now().UTC()
	next.RefusedBy = atlas.Union(next.RefusedBy, []string{vm.Status.Host})
	err := r.placeElsewhere(tx, vm, atlas.Union(next.RefusedBy, next.FailedOn)...)
	if isNoFit(err) {
		next.RefusedBy = []string{vm.Status.Host} // all have been tried, so start over
		err = r.placeElsewhere(tx, vm, next.FailedOn...)
	}
	if isNoFit(err) {
		err = r.placeElsewhere(tx, vm)
	}
	if err != nil {
		return err
	}
	atlas.Release(vm, vm.Status.Host)
	vm.Status.Host = vm.Status.Reservations[0].Host
	vm.Status.Failover = &next
	return atlas.HandOverVolumes(tx, vm)
}

// keepKernel makes the server keep the files without which no other host could boot the VM.
func (r *run) keepKernel(ctx context.Context, d *metalv1.Desired) error {
	s := &r.vm.Status
	kept := s.Content != nil && len(s.Content.Files) > 0
	if kept || d.StoragePool == "" || d.Image.Boot != metalv1.BootKernel {
		return nil
	}
	return r.cfg.Store.View(ctx, func(view store.Reader) error {
		source, err := originOf(view, r.vm)
		s.Content = &atlasv1.Content{}
		if err == nil && source.wait.reason == "" && r.cfg.ImageSpec(source.content, r.host).Ref == d.Image.Ref {
			s.Content.Files = source.content.Files
		}
		return err
	})
}
