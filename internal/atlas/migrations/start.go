package migrations

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/store"
)

// The delay between the automatic migrations of a VM doubles with each failure.
const minBackoff, maxBackoff = 10 * time.Second, 15 * time.Minute

// starter starts migrations in one transaction.
type starter struct {
	*Controller
	tx     store.Tx
	region *placement.Region // loaded on first use
}

// start reserves a destination for a Pending migration and sets the VM's status.migration, or else
// returns what the migration has to wait for. It fails a migration that has no destination left to
// try. It stores vm; the caller must store m.
func (s *starter) start(m *atlas.Migration, vm *atlas.VM, source *atlas.Host) (waitFor string, err error) {
	switch {
	case !atlas.HostResponds(source):
		return unreachable(source.Name), nil
	case vm.Status.ID == "" || vm.Status.State == atlasv1.StateCreating:
		return "the VM is still being created", nil
	case vm.Status.Restore != "":
		return "waiting for restore " + vm.Status.Restore + " to end", nil
	case s.Hold(vm) != "":
		return s.Hold(vm), nil
	case atlas.ReadyCondition(vm.Status.Readiness).Reason == atlasv1.ReasonAddressInUse:
		// The destination would find the same conflict.
		return fmt.Sprintf("another machine has the VM's address %s; free the address, or stop the VM", vm.Status.PublicIPv4), nil
	case len(vm.Status.ReleasingIPv4) > 0 && vm.Status.State != atlasv1.StateStopped:
		// A host does not probe for the address of a VM that is migrating.
		return "the VM's address is being changed; wait for that, or stop the VM", nil
	}
	set, err := volumes.Of(s.tx, vm)
	if err != nil {
		return "", err
	}
	unsettled := set.Unsettled()
	if unsettled != nil {
		return unsettled.Message, nil
	}
	waitFor, err = storageWait(s.tx, vm, set.Pools())
	if waitFor != "" || err != nil {
		return waitFor, err
	}
	refusal, err := fallbackRefusal(s.tx, m, vm)
	if err != nil {
		return "", err
	}
	if refusal != "" && !automatic(m) {
		atlas.RemoveCondition(&m.Status.Readiness, atlasv1.ConditionLive)
		fail(&m.Status, reasonFailed, refusal+"; the VM is still on host "+source.Name)
		return "", nil
	}
	if m.Labels[atlasv1.LabelReason] == atlasv1.ReasonDrain {
		waitFor, err = s.drainWait(source)
		if waitFor != "" || err != nil {
			return waitFor, err
		}
	}
	if automatic(m) {
		waitFor, err = s.automaticWait(m, vm, source)
		if waitFor != "" || err != nil {
			return waitFor, err
		}
	}
	destination, waitFor, err := s.place(m, vm, source)
	if err == nil && destination == "" && fallBackToCold(m) {
		return s.start(m, vm, source) // A reboot has further reasons to wait.
	}
	switch {
	case err != nil:
		return "", err
	case destination == "" && len(ruledOut(m)) > 0:
		giveUp(m.Spec, &m.Status)
		return "", nil
	case destination == "":
		return waitFor, nil
	}
	vm.Status.Migration = m.Name

	status := &m.Status
	status.Source = source.Name
	status.Destination = destination
	status.Mode = string(requestedMode(m))
	status.StartedAt = time.Now().UTC()
	status.ID = attemptID(m.Name, status.StartedAt, vm.Revision)
	report(status, atlasv1.MigrationCopying, "copying the VM to host "+destination)
	return "", s.saveStarted(s.tx, vm)
}

// storageWait returns why the pool of the boot disk of vm, or one of volumePools, keeps it on its host, or "".
func storageWait(r store.Reader, vm *atlas.VM, volumePools []string) (string, error) {
	boot, err := atlas.LookupPool(r, vm.Spec.StoragePool)
	if err != nil {
		return "", err
	}
	misplaced := !boot.Missing && boot.Shared != vm.Status.SharedDisk
	if target := vm.Status.TargetStoragePool; target != "" || misplaced {
		return "waiting for the boot disk to move to storage pool " + cmp.Or(target, boot.Name), nil
	}
	for _, name := range append([]string{boot.Name}, volumePools...) {
		pool, err := atlas.LookupPool(r, name)
		if err != nil {
			return "", err
		}
		if pool.Full {
			return fmt.Sprintf("storage pool %s is full, so another host might be unable to open the VM's disks; add or free space", name), nil
		}
	}
	return "", nil
}

// place reserves the next destination of m. If there is none, it returns the reason instead.
func (s *starter) place(m *atlas.Migration, vm *atlas.VM, source *atlas.Host) (destination, obstacle string, err error) {
	avoid := placement.Avoid{RuledOut: ruledOut(m)}
	if len(avoid.RuledOut) >= maxAttempts {
		return "", "too many hosts have failed to take the VM", nil
	}
	history, err := History(s.tx, vm)
	if err != nil {
		return "", "", err
	}
	avoid.Failures = failuresByHost(history)
	if s.region == nil {
		if s.region, err = placement.Load(s.tx); err != nil {
			return "", "", err
		}
	}
	destination, err = s.region.PlaceAvoiding(vm, source.Status.Registration.Architecture, m.Spec.Host, avoid)
	if noFit, ok := errors.AsType[*placement.NoFitError](err); ok {
		return "", noFit.Error(), nil
	}
	return destination, "", err
}

// attemptID returns an ID that no other attempt has, even after the store is restored from a backup.
func attemptID(name string, now time.Time, revision int64) string {
	return name[:min(len(name), 40)] + "-" + strconv.FormatInt(now.Unix(), 36) + "-" + strconv.FormatInt(revision, 36)
}

// drainWait returns why the stored request to drain source may be out of date.
func (s *starter) drainWait(source *atlas.Host) (string, error) {
	if !s.Informed() {
		return "the server has just started; waiting for each host to report or time out", nil
	}
	disputed, err := atlas.Disputed(s.tx, source.Name)
	if err != nil || !disputed {
		return "", err
	}
	return "the host was changed after the database was backed up; " + differences.Hint(atlas.HostReference(source.Name)), nil
}

// automaticWait returns why the server must not move vm yet, although a user may.
func (s *starter) automaticWait(m *atlas.Migration, vm *atlas.VM, source *atlas.Host) (string, error) {
	history, err := History(s.tx, vm)
	if err != nil {
		return "", err
	}
	// A new drain does not inherit the failures of an earlier one.
	drain := cmp.Or(meta.FindCondition(source.Status.Conditions, atlasv1.ConditionDrained), &meta.Condition{})
	if waitFor := backoff(history, drain.LastTransitionTime, time.Now()); waitFor != "" {
		return waitFor, nil
	}
	waitFor, err := s.disruptionWait(s.tx, vm, requestedMode(m) == metalv1.MigrationCold)
	if waitFor != "" || err != nil {
		return waitFor, err
	}
	return approvalWait(s.tx, m, vm, source)
}

// fallbackRefusal returns why vm must not move cold although m has fallen back to that, or "".
func fallbackRefusal(r store.Reader, m *atlas.Migration, vm *atlas.VM) (string, error) {
	fallback := meta.FindCondition(m.Status.Conditions, atlasv1.ConditionLive)
	if fallback == nil || vm.Status.State == atlasv1.StateStopped {
		return "", nil
	}
	if copies, err := copiesVolumes(r, vm); err != nil || !copies {
		return "", err
	}
	return fmt.Sprintf("%s; that must be requested explicitly, because the guest stays off while its volumes are copied, which can take hours; %s",
		fallback.Message, rebootHint(m.Spec)), nil
}

// copiesVolumes reports whether vm has a volume that is not known to be in a shared pool.
func copiesVolumes(r store.Reader, vm *atlas.VM) (bool, error) {
	found, err := atlas.LookupVolumes(r, vm.Status.Volumes)
	if err != nil {
		return false, err
	}
	for _, v := range found {
		if onHost, err := atlas.TakesHostSpace(r, v); err != nil || onHost {
			return onHost, err
		}
	}
	return len(found) < len(vm.Status.Volumes), nil
}

// approvalWait returns how to approve the reboot that an automatic migration has fallen back to, or ""
// if it needs no approval.
func approvalWait(r store.Reader, m *atlas.Migration, vm *atlas.VM, source *atlas.Host) (string, error) {
	refusal, err := fallbackRefusal(r, m, vm)
	if refusal != "" || err != nil {
		return refusal, err
	}
	fallback := meta.FindCondition(m.Status.Conditions, atlasv1.ConditionLive)
	if fallback == nil || vm.Status.State == atlasv1.StateStopped || source.Spec.AllowReboot {
		return "", nil
	}
	return fmt.Sprintf(`%s; to try live again, run "freehold migrate vm %s"; %s, or "freehold drain host %s --allow-reboot" for all such VMs`,
		fallback.Message, vm.Name, rebootHint(m.Spec), source.Name), nil
}

// backoff returns a description of the latest failed automatic migration if it is too soon to retry,
// and "" otherwise. history is sorted newest first. Migrations created before since are ignored.
func backoff(history []*atlas.Migration, since, now time.Time) string {
	var last *atlas.Migration
	var delay time.Duration
	for _, m := range history {
		if m.Status.Phase == atlasv1.MigrationCompleted || m.CreatedAt.Before(since) {
			break
		}
		if m.Status.Phase == atlasv1.MigrationFailed && automatic(m) && m.Status.Destination != "" {
			last = cmp.Or(last, m)
			delay = min(max(2*delay, minBackoff), maxBackoff)
		}
	}
	if last == nil || now.Sub(last.UpdatedAt) >= delay {
		return ""
	}
	return fmt.Sprintf("migration %s failed and is retried after %v: %s", last.Name, delay, message(last))
}

// message returns what a migration is doing, or why it failed.
func message(m *atlas.Migration) string {
	return atlas.ReadyCondition(m.Status.Readiness).Message
}

// disruptionWait returns why moving vm now could take down more than its service can spare.
func (c *Controller) disruptionWait(r store.Reader, vm *atlas.VM, reboots bool) (waitFor string, err error) {
	if group := vm.Spec.Placement.Group; group != "" {
		members, err := atlas.FindVMs(r, atlas.BySpec, atlas.Reference("group", group))
		if err != nil {
			return "", err
		}
		waitFor = groupWait(vm, members)
	}
	if waitFor == "" && vm.Status.State == atlasv1.StateRunning && c.CanDisrupt != nil {
		waitFor, err = c.CanDisrupt(r, vm, reboots)
	}
	switch {
	case waitFor == "":
	case reboots:
		waitFor += fmt.Sprintf(`; to reboot it anyway, run "freehold migrate vm %s --mode cold"`, vm.Name)
	default:
		waitFor += fmt.Sprintf(`; to move it anyway, run "freehold migrate vm %s"`, vm.Name)
	}
	return waitFor, err
}

// groupWait lets one member of a group move at a time, and no running member while another is
// unexpectedly down. That includes live moves, which stop the guest if a host fails at the wrong time.
func groupWait(vm *atlas.VM, members []*atlas.VM) string {
	down := []atlasv1.State{atlasv1.StateStopped, atlasv1.StateFailed, atlasv1.StateUnknown, atlasv1.StateLost}
	for _, other := range members {
		switch {
		case other.Name == vm.Name:
		case other.Status.Migration != "":
			return fmt.Sprintf("VM %s of the same group is moving", other.Name)
		case vm.Status.State == atlasv1.StateRunning && !other.Deleting() &&
			other.Spec.Power == atlasv1.PowerRunning && slices.Contains(down, other.Status.State):
			return fmt.Sprintf("VM %s of the same group is %s", other.Name, other.Status.State)
		}
	}
	return ""
}
