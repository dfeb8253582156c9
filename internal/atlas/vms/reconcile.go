package vms

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// run is one reconcile of one VM. Its writes fail if the VM has changed since it was read, so a host's
// response from before a migration is never stored after it.
type run struct {
	*Controller
	vm *atlas.VM
	id string
	// stored is the status in the store.
	stored atlasv1.VirtualMachineStatus
	// host is nil if it has been removed.
	host *atlas.Host
	// client is nil unless the host exists and responds. Its fence is new, so once it has read the VM,
	// no request of an earlier run can take effect.
	client *metal.Client
	// difference is nil unless the VM had one when it was read.
	difference *differences.Difference
	// creating is set if the host does not have the VM and has not accepted it.
	creating bool
}

// errSuperseded ends a run early after it has written the VM. The write queues the next run.
var errSuperseded = errors.New("superseded")

// hostError is the failure of a call to a host.
type hostError struct{ error }

func (e hostError) Unwrap() error { return e.error }

func fromHost(seen *metalv1.VM, err error) (*metalv1.VM, error) {
	if err != nil {
		return nil, hostError{err}
	}
	return seen, nil
}

func (r *run) reconcile(ctx context.Context) (reconcile.Result, error) {
	r.id = atlas.MetalID(&r.vm.Metadata)
	r.stored = cloneStatus(r.vm.Status)
	if r.host != nil && atlas.HostResponds(r.host) {
		if !r.enter(r.host.Name, r.vm.Name) {
			return reconcile.Result{After: maxPoll}, nil
		}
		defer r.leave(r.host.Name)
		r.client = r.cfg.Connect(r.host).WithFence(metal.NewFence())
	}

	limited, cancel := context.WithTimeout(ctx, hostTimeout)
	defer cancel()
	v, err := r.step(limited)
	if metal.ErrorCode(err) == metalv1.CodeStaleFence {
		// A late read or a restart of metald causes this. Neither the VM nor its host has failed, so only retry.
		return reconcile.Result{}, reconcile.Expected(fmt.Errorf("host %s: %w", r.vm.Status.Host, err))
	}
	failure, failed := errors.AsType[hostError](err)
	if failed && ctx.Err() == nil {
		v, err = r.failed(failure), nil
	}
	if err == nil {
		v.apply(r.vm)
		err = r.save(ctx)
	}
	// Poll less often the longer the VM has gone without a change.
	delay := min(max(time.Since(r.vm.UpdatedAt)/8, minPoll), maxPoll)
	_, rejected := errors.AsType[*metal.Error](failure.error)
	switch {
	case err != nil:
		return reconcile.Result{}, err
	case failed && !rejected:
		// Do not back off: if the host returns before it is declared unreachable, nothing wakes the VM.
		return reconcile.Result{}, reconcile.RetryAfter(delay, fmt.Errorf("host %s: %w", r.vm.Status.Host, failure))
	case failed:
		return reconcile.Result{}, reconcile.Expected(fmt.Errorf("host %s: %w", r.vm.Status.Host, failure))
	case v.pace == paceFast:
		return reconcile.Result{After: delay}, nil
	case v.pace == paceSlow:
		return reconcile.Result{After: slowPoll}, nil
	}
	return reconcile.Result{}, nil
}

func cloneStatus(s atlasv1.VirtualMachineStatus) atlasv1.VirtualMachineStatus {
	s.Conditions = slices.Clone(s.Conditions)
	s.Reservations = slices.Clone(s.Reservations)
	s.FailedAttempts = slices.Clone(s.FailedAttempts)
	s.NICs = slices.Clone(s.NICs)
	s.ReleasingNICs = slices.Clone(s.ReleasingNICs)
	s.ReleasingIPv4 = slices.Clone(s.ReleasingIPv4)
	return s
}

// save stores the status if it has changed.
func (r *run) save(ctx context.Context) error {
	if resource.EqualJSON(r.vm.Status, r.stored) {
		return nil
	}
	return r.update(ctx, func(store.Tx, *atlas.VM) error { return nil })
}

// update applies f to a copy of the VM, stores the copy and replaces r.vm with it. It returns
// store.ErrConflict if the VM was changed or removed since it was read.
func (r *run) update(ctx context.Context, f func(tx store.Tx, vm *atlas.VM) error) error {
	var vm atlas.VM
	err := r.cfg.Store.Update(context.WithoutCancel(ctx), func(tx store.Tx) error {
		if err := r.checkUnchanged(tx); err != nil {
			return err
		}
		vm = *r.vm
		vm.Status = cloneStatus(vm.Status)
		if err := f(tx, &vm); err != nil {
			return err
		}
		return atlas.SaveVM(tx, &vm)
	})
	if err == nil {
		*r.vm, r.stored = vm, cloneStatus(vm.Status)
	}
	return err
}

// checkUnchanged returns store.ErrConflict if the VM was changed or removed since it was read.
func (r *run) checkUnchanged(v store.Reader) error {
	current, err := v.Get(atlas.VMs.Kind.Name, r.vm.Name)
	if errors.Is(err, store.ErrNotFound) || (err == nil && current.Revision != r.vm.Revision) {
		return store.ErrConflict
	}
	return err
}

// updateAndRequeue is like update, but returns errSuperseded on success.
func (r *run) updateAndRequeue(ctx context.Context, f func(tx store.Tx, vm *atlas.VM) error) error {
	if err := r.update(ctx, f); err != nil {
		return err
	}
	return errSuperseded
}

// failed returns the verdict for a failed call. Its message is the same for each repetition.
func (r *run) failed(err error) verdict {
	rejection, ok := errors.AsType[*metal.Error](err)
	if !ok {
		v := r.lastVerdict()
		if v.ready && r.stored.ObservedGeneration == r.vm.Generation && !r.vm.Deleting() {
			return v // the host's own readiness decides whether the VM becomes Unknown
		}
		return waiting(paceIdle, reasonHostUnreachable, "host %s did not respond; retrying", r.vm.Status.Host)
	}
	v := waiting(paceIdle, reasonHostError, "host %s: %s", r.vm.Status.Host, rejection.Message)
	if rejection.Code == metalv1.CodeInternal || rejection.Code == "" { // the text may contain a request ID
		v.message = fmt.Sprintf("host %s returned HTTP %d; see its log", r.vm.Status.Host, rejection.StatusCode)
	}
	v.stalled = rejection.Code == metalv1.CodeInvalidRequest || rejection.Code == metalv1.CodeImageContentConflict
	v.createFailed = !v.stalled && isHostFault(rejection.Code) && r.creating
	return v
}

func (r *run) lastVerdict() verdict {
	c := atlas.ReadyCondition(r.stored.Readiness)
	return verdict{ready: c.Status == meta.ConditionTrue, reason: c.Reason, message: c.Message}
}

// step does what can be done now, and returns the VM's readiness.
func (r *run) step(ctx context.Context) (verdict, error) {
	s := &r.vm.Status
	if r.client != nil {
		atlas.RemoveCondition(&s.Readiness, atlasv1.ConditionFailedOver)
	}
	switch {
	case r.host != nil && r.client == nil:
		s.State = atlasv1.StateUnknown
		v := waiting(paceIdle, reasonHostUnreachable,
			`host %[1]s is unreachable, and the VM may still be running there; if the host is permanently lost, power it off and run "freehold delete host %[1]s --force"`, s.Host)
		return withFailover(r.vm, v, "is unreachable"), nil
	case s.Migration != "":
		return r.migrating(ctx)
	case r.host == nil:
		return r.missing(ctx)
	case atlas.AwaitsRecovery(r.vm):
		return r.recover(ctx)
	}
	seen, err := fromHost(r.client.GetVM(ctx, r.id))
	switch {
	case metal.ErrorCode(err) == metalv1.CodeNotFound:
		return r.missing(ctx)
	case err != nil:
		return verdict{}, err
	case seen.Migration != nil && seen.Migration.ID == s.LastMigrationID:
		return waiting(paceFast, reasonMigrating, "waiting for host %s to unlock the VM", s.Host), r.unlock(ctx, seen.Migration)
	case seen.Migration != nil:
		s.State = stateOf(&seen.Observed)
		return waiting(paceFast, reasonMigrating,
			"host %s has locked the VM for migration %s, which the server is not running; finish or abort it through the destination's API",
			s.Host, seen.Migration.ID), nil
	}
	switch held, err := r.verify(ctx, seen); {
	case err != nil:
		return verdict{}, err
	case held != nil:
		return *held, nil
	case r.relocating() && !r.vm.Deleting() && mayHaveRun(&seen.Observed) && !tearingDown(&seen.Observed):
		return verdict{}, r.updateAndRequeue(ctx, cancelRelocation)
	case r.vm.Deleting() || r.relocating():
		return r.delete(ctx, seen)
	}
	if err := r.discardAbandonedRestore(ctx, seen); err != nil {
		return verdict{}, err
	}
	pool, err := r.recordMove(ctx, seen)
	if err != nil {
		return verdict{}, err
	}
	erasing, err := r.eraseAbandoned(ctx)
	if err != nil {
		return verdict{}, err
	}
	v, err := r.converge(ctx, seen, pool)
	if erasing {
		v.pace = paceFast
	}
	return r.superviseStart(ctx, &seen.Observed, v, err)
}

// unlock ends a migration on a host that was force-removed during it and has rejoined. The migration
// left the VM on this host, so its copy is the one to keep.
func (r *run) unlock(ctx context.Context, m *metalv1.VMMigration) error {
	end := r.client.AbortMigration
	if m.Role == metalv1.RoleDestination {
		end = r.client.FinishMigration
	}
	const force = true
	if _, err := end(ctx, m.ID, force); err != nil {
		return hostError{err}
	}
	return nil
}

// migrating returns the verdict for a VM that is being migrated. It changes nothing on the hosts,
// which is up to the migration controller. A Ready VM stays Ready while it moves, unless its host is
// degraded, or a spec change or a deletion is waiting for the migration to end.
func (r *run) migrating(ctx context.Context) (verdict, error) {
	s := &r.vm.Status
	if s.State == atlasv1.StateUnknown && r.client != nil {
		switch seen, err := fromHost(r.client.GetVM(ctx, r.id)); {
		case err == nil:
			s.State = stateOf(&seen.Observed)
		case metal.ErrorCode(err) != metalv1.CodeNotFound:
			return verdict{}, err
		}
	}
	if r.host != nil && !atlas.HostReady(r.host) {
		return waiting(paceIdle, reasonHostError, "host %s: %s", s.Host, atlas.ReadyCondition(r.host.Status.Readiness).Message), nil
	}
	v := r.lastVerdict()
	if v.ready && s.ObservedGeneration == r.vm.Generation && !r.vm.Deleting() {
		return v, nil
	}
	return awaitMigration(paceIdle, s.Migration), nil
}

func awaitMigration(p pace, name string) verdict {
	return waiting(p, reasonMigrating, `waiting for migration %[1]s to end; see "freehold describe migration %[1]s"`, name)
}

// delete asks the host to tear the VM down. The record remains until the host no longer has it.
func (r *run) delete(ctx context.Context, seen *metalv1.VM) (verdict, error) {
	s := &r.vm.Status
	if _, err := fromHost(r.client.DeleteVM(ctx, r.id)); err != nil && metal.ErrorCode(err) != metalv1.CodeNotFound {
		return verdict{}, err
	}
	s.State = stateOf(&seen.Observed)
	v := waiting(paceFast, reasonDeleting, "waiting for host %s to delete the VM", s.Host)
	if fault := seen.Observed.Error; fault != nil && !addressTaken(&seen.Observed) {
		v.message += ": " + fault.Message
	}
	return v, nil
}

// finalize releases everything that a VM holds. Call it only once no host has the VM.
func finalize(tx store.Tx, vm *atlas.VM) error {
	if err := addresses.Release(tx, vm); err != nil {
		return err
	}
	vm.Status = atlasv1.VirtualMachineStatus{Readiness: vm.Status.Readiness, State: atlasv1.StateStopped}
	atlas.RemoveFinalizer(&vm.Metadata)
	waiting(paceIdle, reasonDeleting, "the VM is deleted; waiting for its other finalizers").apply(vm)
	return differences.Clear(tx, referenceTo(vm.Name))
}
