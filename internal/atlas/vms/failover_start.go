package vms

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/failover"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// startPatience is how long a host may keep failing to start a VM that has failed over to it.
	startPatience = time.Minute
	// downloadPatience applies instead while the host is fetching a kernel or a disc. It keeps reporting an earlier error
	// even if the download makes progress.
	downloadPatience = 10 * time.Minute
)

// superviseStart fails the VM over again if its new host cannot start it. v and convergeErr are the results of converge,
// which it returns unless the VM leaves.
func (r *run) superviseStart(ctx context.Context, o *metalv1.Observed, v verdict, convergeErr error) (verdict, error) {
	s := &r.vm.Status
	_, callFailed := errors.AsType[hostError](convergeErr)
	starting := s.Failover != nil && s.Failover.Starting
	serverFailed := convergeErr != nil && !callFailed
	if !starting || serverFailed {
		return v, convergeErr
	}
	if o.StartedAt != nil || v.ready || v.reason == reasonPoweredOff {
		s.Failover = &atlasv1.FailoverStatus{From: s.Failover.From, At: s.Failover.At}
		return v, convergeErr
	}
	if err := r.noteFailing(ctx, o, convergeErr); err != nil {
		return verdict{}, err
	}
	since := s.Failover.FailingSince
	if since.IsZero() {
		return v, convergeErr
	}
	var obstacle string
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		obstacle, err = failover.RetryObstacle(view, r.vm, !o.Recovering)
		return err
	})
	if err != nil {
		return verdict{}, fmt.Errorf("look for another host: %w", err)
	}
	patience := startPatience
	if o.Phase == metalv1.PhaseImage {
		patience = downloadPatience
	}
	v.pace = paceFast
	switch {
	case obstacle != "":
		v.message += "; the VM cannot fail over again: " + obstacle
	case time.Since(since) < patience:
		v.message += "; if that lasts, the VM fails over to another host"
	default:
		return verdict{}, r.updateAndRequeue(ctx, func(tx store.Tx, vm *atlas.VM) error { return failover.Retry(tx, vm, !o.Recovering) })
	}
	return v, convergeErr
}

// noteFailing sets FailingSince while the host itself is failing, and clears it otherwise, as during an outage of a pool.
// callErr is the error of the last request to the host, or nil.
func (r *run) noteFailing(ctx context.Context, o *metalv1.Observed, callErr error) error {
	code := metal.ErrorCode(callErr)
	reportsFault := o.Error != nil && isHostFault(o.Error.Code)
	rejectsCalls := code != "" && isHostFault(code)
	failing := reportsFault || rejectsCalls
	if failing {
		err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
			failing, err = poolsReady(view, r.vm)
			return err
		})
		if err != nil {
			return fmt.Errorf("get the storage pools of VM %s: %w", r.vm.Name, err)
		}
	}
	next := *r.vm.Status.Failover // r.stored shares the original
	if !failing {
		next.FailingSince = time.Time{}
	} else if next.FailingSince.IsZero() {
		next.FailingSince = time.Now().UTC()
	}
	r.vm.Status.Failover = &next
	return nil
}

// poolsReady reports whether the pools of the boot disk and the shared volumes of vm are up and have space.
func poolsReady(r store.Reader, vm *atlas.VM) (bool, error) {
	volumes, err := atlas.FailoverVolumes(r, vm)
	if err != nil {
		return false, err
	}
	names := []string{vm.Spec.StoragePool}
	for _, v := range volumes {
		names = append(names, v.Status.StoragePool)
	}
	for _, name := range atlas.Union(names) {
		pool, err := atlas.LookupPool(r, name)
		if err != nil || pool.Unready != "" {
			return false, err
		}
	}
	return true, nil
}

// release has the host that could not start the VM remove its copy, and only then assigns the VM to another. getErr is the
// result of reading the VM from that host.
func (r *run) release(ctx context.Context, getErr error) (verdict, error) {
	if metal.ErrorCode(getErr) == metalv1.CodeNotFound {
		return verdict{}, r.leaveHost(ctx)
	}
	if getErr != nil {
		return verdict{}, hostError{getErr}
	}
	// Another leader may have brought the VM back to this host before this run set its fence.
	if err := r.cfg.Store.View(ctx, r.checkUnchanged); err != nil {
		return verdict{}, err
	}
	v := waiting(paceFast, atlasv1.ReasonFailingOver, "host %s could not start the VM; waiting for it to release the VM to another host", r.vm.Status.Host)
	seen, err := r.client.ReleaseVM(ctx, r.id)
	switch code := metal.ErrorCode(err); {
	case code == metalv1.CodeConflict: // the guest has started after all, or this is its only usable copy
		return verdict{}, r.updateAndRequeue(ctx, func(tx store.Tx, vm *atlas.VM) error {
			cancelRelease(vm)
			return finishRecovery(tx, vm)
		})
	case code == metalv1.CodeNotFound:
	case code == metalv1.CodeUnavailable:
		v.message += ": " + r.failed(err).message
	case err != nil:
		return verdict{}, hostError{err}
	case seen.Observed.Error != nil && tearingDown(&seen.Observed):
		v.message += ": " + seen.Observed.Error.Message
	}
	return v, nil
}

// leaveHost finishes a release, once the host no longer has the VM. It returns errSuperseded on success.
func (r *run) leaveHost(ctx context.Context) error {
	if r.vm.Deleting() {
		return r.updateAndRequeue(ctx, finishRecovery)
	}
	var volumes []*atlas.Volume
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		volumes, err = atlas.FailoverVolumes(view, r.vm)
		return err
	})
	if err != nil {
		return fmt.Errorf("list the volumes of VM %s: %w", r.vm.Name, err)
	}
	for _, v := range volumes {
		if err := r.dropVolume(ctx, v.Status.ID); err != nil && metal.ErrorCode(err) != metalv1.CodeNotFound {
			return err
		}
	}
	err = r.updateAndRequeue(ctx, r.assignNextHost)
	if !isNoFit(err) {
		return err
	}
	// The other hosts have filled up meanwhile, so this one recovers the VM again.
	return r.updateAndRequeue(ctx, func(_ store.Tx, vm *atlas.VM) error {
		cancelRelease(vm)
		return nil
	})
}

// dropVolume makes the host forget a shared volume. The data stays in its pool.
func (r *run) dropVolume(ctx context.Context, id string) error {
	seen, err := r.client.GetVolume(ctx, id)
	if err != nil {
		return hostError{err}
	}
	if seen.StoragePool == "" || seen.State == metalv1.VolumeDeleting {
		return nil
	}
	if err := r.cfg.Store.View(ctx, r.checkUnchanged); err != nil {
		return err
	}
	if err := r.client.DeleteVolume(ctx, id, seen.Move); err != nil {
		return hostError{err}
	}
	return nil
}

// cancelRelease lets vm stay on its host, by removing that host from the lists of those that have failed.
func cancelRelease(vm *atlas.VM) {
	isHost := func(name string) bool { return name == vm.Status.Host }
	next := *vm.Status.Failover
	next.RefusedBy = slices.DeleteFunc(slices.Clone(next.RefusedBy), isHost)
	next.FailedOn = slices.DeleteFunc(slices.Clone(next.FailedOn), isHost)
	vm.Status.Failover = &next
}
