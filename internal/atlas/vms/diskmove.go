package vms

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/snapshots"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// The boot disk of a stopped VM can move from its host to a shared storage pool, which it then never leaves:
//
//  1. The write that changes the spec records the target. That holds off migrations, snapshots and restores.
//  2. The host copies the disk, and switches to the copy once that is durable.
//  3. The server clears the target, in the write that releases the space on the host.
//
// If the host confirms a cancellation instead, the target becomes the former pool, whose namespace is erased. No move
// begins until then, because the erasure could destroy its copy.

// progressInterval limits how often progress alone causes a write.
const progressInterval = 2 * time.Second

// admitPoolChange validates an update of spec.storagePool, and records the target of a move.
func admitPoolChange(c *change) (field.ErrorList, error) {
	if atlas.PoolName(c.New.Spec.StoragePool) == atlas.PoolName(c.Old.Spec.StoragePool) {
		return nil, nil
	}
	path := specPath.Child("storagePool")
	pool, err := atlas.LookupPool(c.Tx, c.New.Spec.StoragePool)
	if err != nil {
		return nil, err
	}
	if pool.Missing {
		return field.ErrorList{field.NotFound(path, resource.Truncate(pool.Name))}, nil
	}
	refusal, err := poolChangeRefusal(c.Tx, c.Old, pool)
	if err == nil && refusal == "" && pool.Shared {
		refusal, err = moveRefusal(c, pool)
	}
	if err != nil {
		return nil, err
	}
	if refusal != "" {
		return field.ErrorList{field.Forbidden(path, refusal)}, nil
	}
	if pool.Shared {
		c.New.Status.TargetStoragePool = pool.Name
	}
	return nil, nil
}

// poolChangeRefusal returns why vm cannot change to pool, whatever its driver, or "".
func poolChangeRefusal(r store.Reader, vm *atlas.VM, pool atlas.Pool) (string, error) {
	shared, sharedErr := isInSharedPool(r, vm)
	host, hostErr := atlas.Lookup(r, atlas.Hosts, vm.Status.Host)
	switch err := cmp.Or(sharedErr, hostErr); {
	case err != nil:
		return "", fmt.Errorf("locate the boot disk: %w", err)
	case shared:
		const format = "a boot disk cannot leave the shared pool %s; clone a snapshot or a backup of the VM into the other pool instead"
		return fmt.Sprintf(format, vm.Spec.StoragePool), nil
	case vm.Deleting():
		return "the VM is being deleted", nil
	case host == nil || vm.Status.ID == "":
		return "no host has the VM's boot disk; wait for that, or create the VM again", nil
	case vm.Status.Migration != "":
		return fmt.Sprintf("wait for migration %s to end", vm.Status.Migration), nil
	}
	if obstacle := pool.Obstacle(host.Name, host.Labels); obstacle != "" {
		return fmt.Sprintf("host %s: %s; first migrate the VM to a host that can use the pool", host.Name, obstacle), nil
	}
	return "", nil
}

// moveRefusal returns why the boot disk cannot be copied to a shared pool now, or "".
func moveRefusal(c *change, pool atlas.Pool) (string, error) {
	s := &c.Old.Status
	staysStopped := c.Old.Spec.Power == atlasv1.PowerStopped && c.New.Spec.Power == atlasv1.PowerStopped
	switch {
	case s.TargetStoragePool != "" && s.TargetStoragePool != pool.Name:
		return fmt.Sprintf("the boot disk is moving to storage pool %s; first cancel that by changing back to a local pool", s.TargetStoragePool), nil
	case s.FormerStoragePool != "":
		return fmt.Sprintf("wait until the copy of a canceled move has been erased from storage pool %s", s.FormerStoragePool), nil
	case s.Restore != "" || atlas.AwaitsRestore(&c.Old.Metadata):
		return "wait for the VM's restore to complete", nil
	case !staysStopped || s.State != atlasv1.StateStopped:
		return fmt.Sprintf(`the boot disk can move only while the VM is stopped; first run "freehold stop vm %s --wait"`, c.Old.Name), nil
	}
	all, err := snapshots.Of(c.Tx, c.Old)
	if err != nil || len(all) == 0 {
		return "", err
	}
	var names []string
	for _, snapshot := range all {
		names = append(names, snapshot.Name)
	}
	return "snapshots cannot move with the boot disk; first delete " + atlas.Abbreviate(names, 10), nil
}

// isInSharedPool reports whether the pool in the spec of vm is shared, and is known to have the boot disk.
func isInSharedPool(r store.Reader, vm *atlas.VM) (bool, error) {
	if !vm.Status.SharedDisk {
		return false, nil
	}
	pool, err := atlas.LookupPool(r, vm.Spec.StoragePool)
	return pool.Shared || pool.Missing, err
}

// recordMove stores what seen says about a move of the boot disk. It returns errSuperseded if that is new, and otherwise
// the pool in the spec.
func (r *run) recordMove(ctx context.Context, seen *metalv1.VM) (wanted atlas.Pool, _ error) {
	vm := r.vm
	err := r.cfg.Store.View(ctx, func(v store.Reader) (err error) {
		wanted, err = atlas.LookupPool(v, vm.Spec.StoragePool)
		return err
	})
	if err != nil {
		return wanted, err
	}
	target, former := nextPools(&vm.Status, wanted, seen)
	if target == vm.Status.TargetStoragePool && former == vm.Status.FormerStoragePool {
		return wanted, nil
	}
	return wanted, r.updateAndRequeue(ctx, func(_ store.Tx, vm *atlas.VM) error {
		if present := seen.Desired.StoragePool; present != "" && present == vm.Status.TargetStoragePool {
			vm.Spec.StoragePool = present // a cancellation may have come too late
		}
		observe(vm, seen)
		vm.Status.TargetStoragePool = target
		vm.Status.FormerStoragePool = former
		return nil
	})
}

// nextPools returns the next values of the target and the former pool in s. At most one is set, and the former
// is never one that the host uses.
func nextPools(s *atlasv1.VirtualMachineStatus, wanted atlas.Pool, seen *metalv1.VM) (target, former string) {
	target, former = s.TargetStoragePool, s.FormerStoragePool
	present, copyingTo := seen.Desired.StoragePool, copyTarget(seen)
	switch {
	case former != "" && (former == present || former == copyingTo):
		return "", "" // the database was out of date
	case former != "":
		return "", former
	case target == "" && present == "":
		// Admission has not recorded the move if the VM was adopted, or the database was out of date.
		return cmp.Or(copyingTo, wanted.OnHosts()), ""
	case target == present:
		return "", ""
	case target == copyingTo || (target == wanted.Name && present == ""):
		return target, ""
	}
	return "", target
}

func copyTarget(seen *metalv1.VM) string {
	if seen.DiskMove == nil {
		return ""
	}
	return seen.DiskMove.StoragePool
}

// eraseAbandoned erases the copy of a canceled move, and reports whether that has yet to finish. It must follow recordMove.
func (r *run) eraseAbandoned(ctx context.Context) (pending bool, _ error) {
	former := r.vm.Status.FormerStoragePool
	if former == "" {
		return false, nil
	}
	if r.cfg.Erase(former, metalv1.VMNamespace(r.id)) != "" {
		return true, nil
	}
	return false, r.updateAndRequeue(ctx, func(_ store.Tx, vm *atlas.VM) error {
		vm.Status.FormerStoragePool = ""
		return nil
	})
}

// moveDisk starts, follows or cancels the move of the boot disk. It returns nil if there is none. The host must have the
// manifest, so that a server with an older database notices the move.
func (r *run) moveDisk(ctx context.Context, seen *metalv1.VM, wanted atlas.Pool) (*verdict, error) {
	present, copyingTo := seen.Desired.StoragePool, copyTarget(seen)
	obstacle := wanted.Obstacle(r.host.Name, r.host.Labels)
	switch {
	case copyingTo != "" && copyingTo != wanted.Name:
		return r.requestPool(ctx, present, waiting(paceFast, reasonMovingDisk, "canceling the move of the boot disk to storage pool %s", copyingTo))
	case copyingTo != "":
		return new(r.followMove(seen.DiskMove)), nil
	case present != "" && present != wanted.Name:
		return new(stalled(paceSlow, reasonMovingDisk, "the boot disk was moved through the host's API; stop the VM, and set spec.storagePool to %s", present)), nil
	case present != "" || (!wanted.Shared && r.vm.Status.TargetStoragePool == ""):
		return nil, nil
	case r.vm.Status.FormerStoragePool != "":
		return new(waiting(paceFast, reasonMovingDisk, "erasing the copy of a canceled move in storage pool %s", r.vm.Status.FormerStoragePool)), nil
	case wanted.Unready != "":
		return new(r.moveBlocked(reasonPoolNotReady, wanted.Unready)), nil
	case obstacle != "":
		return new(r.moveBlocked(reasonPoolNotReady, fmt.Sprintf("host %s: %s", r.host.Name, obstacle))), nil
	case seen.Desired.Power != metalv1.PowerStopped:
		return new(r.moveBlocked(reasonMovingDisk, "the VM must be stopped")), nil
	}
	return r.requestPool(ctx, wanted.Name, r.copying())
}

// requestPool asks the host to put the boot disk into pool, and returns accepted unless it refuses.
func (r *run) requestPool(ctx context.Context, pool string, accepted verdict) (*verdict, error) {
	_, err := fromHost(r.client.SetStoragePool(ctx, r.id, pool))
	rejection, rejected := errors.AsType[*metal.Error](err)
	switch {
	case rejected && rejection.Code == metalv1.CodeConflict:
		return new(r.moveBlocked(reasonMovingDisk, fmt.Sprintf("host %s: %s", r.host.Name, rejection.Message))), nil
	case rejected && rejection.Code == metalv1.CodeInvalidRequest && pool == "":
		return &accepted, nil // the copy has just been completed, which the next run sees
	}
	return &accepted, err
}

func (r *run) followMove(move *metalv1.DiskMove) verdict {
	if move.Error != nil && !atlas.AwaitsKey(move.Error, r.stored.Readiness, reasonMovingDisk, time.Since(r.vm.UpdatedAt)) {
		return r.moveBlocked(reasonHostError, fmt.Sprintf("host %s keeps trying: %s", r.host.Name, move.Error.Message))
	}
	v := r.copying()
	v.progress = r.stored.Progress
	if p := move.Progress; p.TotalBytes > 0 && time.Since(r.vm.UpdatedAt) >= progressInterval {
		v.progress = &atlasv1.Progress{Bytes: p.Bytes, TotalBytes: p.TotalBytes}
	}
	return v
}

func (r *run) copying() verdict {
	return waiting(paceFast, reasonMovingDisk, "copying the boot disk to storage pool %s%s", r.vm.Spec.StoragePool, r.describeStart())
}

func (r *run) moveBlocked(reason, cause string) verdict {
	return waiting(paceFast, reason, "the boot disk cannot move to storage pool %s yet: %s; to cancel, revert spec.storagePool%s",
		r.vm.Spec.StoragePool, cause, r.describeStart())
}

func (r *run) describeStart() string {
	if r.vm.Spec.Power == atlasv1.PowerStopped || r.vm.Status.State != atlasv1.StateStopped {
		return ""
	}
	return "; the VM starts afterward"
}
