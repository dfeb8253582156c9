package failover

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/kernel/store"
)

func hostsOfStrandedVolume(e store.Event) []string {
	var status struct {
		Host  string
		State atlasv1.VolumeState
		Move  *atlasv1.VolumeMove
	}
	_ = json.Unmarshal(e.Object.Status, &status) // a malformed object fails when it is read
	switch {
	case status.Move != nil:
		return []string{status.Host, status.Move.Destination}
	case status.Host != "" && isStranded(status.State):
		return []string{status.Host}
	}
	return nil
}

func isStranded(s atlasv1.VolumeState) bool {
	return s == atlasv1.VolumeUnknown || s == atlasv1.VolumeLost
}

// rescueVolumes reassigns the host's detached shared volumes once the host is known to be lost. They alone are no
// reason to fence a host that may return. It reports whether the host still has shared volumes.
func (r *run) rescueVolumes(ctx context.Context) (remain bool, _ error) {
	var volumes []strandedVolume
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		if err := r.load(view); err != nil || r.inDoubt() {
			return err
		}
		volumes, remain, err = r.strandedVolumes(view)
		return err
	})
	if err != nil {
		return remain, err
	}
	e := &evacuation{run: r, addresses: map[string][]netip.Addr{}}
	var errs []error
	for _, v := range volumes {
		if err := e.rescueVolume(ctx, v); err != nil {
			errs = append(errs, fmt.Errorf("recover volume %s: %w", v.Name, err))
		}
	}
	return remain, errors.Join(errs...)
}

// strandedVolume is a volume that depends on a lost host, and that no VM there uses.
type strandedVolume struct {
	*atlas.Volume
	// disks has its namespace in each shared pool for which the host may have a key.
	disks []disk
}

// strandedVolumes returns the host's volumes that can be recovered if a shared pool has their data.
func (r *run) strandedVolumes(view store.Reader) (stranded []strandedVolume, anyShared bool, _ error) {
	volumes, err := atlas.FindVolumes(view, atlas.ByHost, r.name)
	if err != nil {
		return nil, false, err
	}
	for _, v := range volumes {
		s := &v.Status
		disks, disksErr := sharedDisksOf(view, v)
		used, useErr := r.isUsed(view, v)
		if err := errors.Join(disksErr, useErr); err != nil {
			return nil, false, fmt.Errorf("examine volume %s: %w", v.Name, err)
		}
		shared := slices.ContainsFunc(disks, func(d disk) bool { return d.pool == s.StoragePool || d.pool == s.TargetStoragePool })
		anyShared = anyShared || shared
		waitsForHost := s.Move != nil || isStranded(s.State)
		// Deleting a volume on a removed host needs no fence, and a protected volume must stay known to its host.
		deletionNeedsNoHelp := v.Deleting() && s.Move == nil && (r.host == nil || meta.Protected(v.Annotations))
		canMove := shared && s.ID != "" && !used
		if canMove && waitsForHost && !deletionNeedsNoHelp {
			stranded = append(stranded, strandedVolume{v, disks})
		}
	}
	return stranded, anyShared, nil
}

// sharedDisksOf returns the namespaces of v in its target, current and former pools, in that order. It omits local pools.
func sharedDisksOf(view store.Reader, v *atlas.Volume) (disks []disk, _ error) {
	s := &v.Status
	for _, name := range []string{s.TargetStoragePool, s.StoragePool, s.FormerStoragePool} {
		pool, err := atlas.LookupPool(view, name)
		if err != nil {
			return nil, fmt.Errorf("get storage pool %s: %w", name, err)
		}
		if pool.Shared {
			disks = append(disks, disk{name, metalv1.VolumeNamespace(s.ID)})
		}
	}
	return disks, nil
}

// rescueVolume evicts the host from the disks of a volume, and assigns the volume to another host.
func (e *evacuation) rescueVolume(ctx context.Context, v strandedVolume) error {
	pool, err := e.findData(ctx, v)
	if err != nil || pool == "" {
		return err
	}
	var rescued *atlas.Volume
	err = e.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		rescued, err = e.planRescue(view, v, pool)
		return err
	})
	if err != nil || rescued == nil {
		return err
	}
	if err := e.findAddresses(ctx, v.disks); err != nil {
		return err
	}
	// A host that was only about to get the volume may never have had a key.
	hasUsedDisk := v.Status.Host == e.name && !v.Status.Recovering
	if hasUsedDisk && len(e.addresses[pool]) == 0 {
		return errUnknownAddress(pool)
	}
	if err := e.block(ctx, v.disks); err != nil {
		return fmt.Errorf("fence the host: %w", err)
	}
	for _, d := range v.disks {
		others, err := e.cfg.Storage.Evict(ctx, d.pool, d.namespace, e.name, e.addresses[d.pool])
		if err != nil {
			return err
		}
		if len(others) > 0 {
			return fmt.Errorf("the machine at %s is using it", others[0])
		}
	}
	return e.cfg.Store.Update(ctx, func(tx store.Tx) error { return e.reassignVolume(tx, v, pool) })
}

// findData returns a shared pool that has the current data of v, or "" if only the host has it.
//
// It does not matter whether the host has switched to its copy in another pool. No VM gets the volume and nothing is
// erased before the server has recorded the switch, so the source and a complete target have the same data.
func (r *run) findData(ctx context.Context, v strandedVolume) (pool string, _ error) {
	if v.Status.TargetStoragePool == "" {
		return v.Status.StoragePool, nil
	}
	// The target comes first, because it is the newer one if the database was restored.
	for _, d := range v.disks {
		complete, err := r.cfg.Storage.HasDisk(ctx, d.pool, d.namespace)
		if err != nil {
			return "", fmt.Errorf("look for a complete copy: %w", err)
		}
		if complete && d.pool != v.Status.FormerStoragePool {
			return d.pool, nil
		}
	}
	return "", nil
}

// planRescue returns a copy of v that no longer depends on the lost host. pool must have the volume's data. It returns
// nil if no other host can take the volume.
func (r *run) planRescue(view store.Reader, v strandedVolume, pool string) (*atlas.Volume, error) {
	rescued := *v.Volume
	s := &rescued.Status
	for _, d := range v.disks {
		if d.pool != pool {
			s.FormerStoragePool = d.pool
		}
	}
	s.StoragePool = pool
	s.TargetStoragePool = ""
	s.Move = nil
	s.Progress = nil
	s.State = atlasv1.VolumeMoving
	s.VirtualMachine = ""
	s.Recovering = true
	if move := v.Status.Move; move != nil {
		// A move between hosts does not touch the data, so the other end can take over in any phase.
		if s.Host == r.name {
			s.Host = move.Destination
		}
		return &rescued, nil
	}
	if v.Deleting() {
		s.Host = "" // only the erasure remains
		return &rescued, nil
	}
	region, regionErr := placement.Load(view)
	need, needErr := placement.DescribeVolume(view, &rescued)
	if err := errors.Join(regionErr, needErr); err != nil {
		return nil, fmt.Errorf("choose a host: %w", err)
	}
	// Only the operator can choose a stray copy, which may be in another pool.
	s.Host = need.Choose(region.Hosts(), atlas.Union(s.StrayCopies, []string{r.name}))
	if s.Host == "" {
		return nil, nil
	}
	return &rescued, nil
}

// isUsed reports whether v has to stay with a VM. On a removed host, dropping it from the VM's spec is enough to release it.
func (r *run) isUsed(view store.Reader, v *atlas.Volume) (bool, error) {
	if atlas.VolumeInTransit(v) {
		return false, nil
	}
	users, usersErr := atlas.VolumeUsers(view, v.Name)
	residents, residentsErr := atlas.FindVMs(view, atlas.ByHost, r.name)
	hasAttached := func(vm *atlas.VM) bool { return vm.Status.ID != "" && slices.Contains(vm.Status.Volumes, v.Name) }
	holdsVolume := func(vm *atlas.VM) bool { return vm.Status.Host == r.name || hasAttached(vm) }
	// The removal of a host clears the VM from a volume's status, so check the host's VMs too.
	attachedOnHost := r.host != nil && (v.Status.VirtualMachine != "" || slices.ContainsFunc(residents, hasAttached))
	return slices.ContainsFunc(users, holdsVolume) || attachedOnHost, errors.Join(usersErr, residentsErr)
}

// reassignVolume stores the result of planRescue, and marks the host's copy as stale. It leaves a volume that has changed
// to the next attempt.
func (e *evacuation) reassignVolume(tx store.Tx, v strandedVolume, pool string) error {
	if err := e.reload(tx); err != nil || e.fence == nil {
		return errors.Join(err, errReturned)
	}
	volumes, _, err := e.strandedVolumes(tx)
	if !slices.ContainsFunc(volumes, func(now strandedVolume) bool { return now.UID == v.UID && now.Revision == v.Revision }) {
		return err
	}
	rescued, err := e.planRescue(tx, v, pool)
	if rescued == nil {
		return err
	}
	fence := &e.fence.Status
	fence.StaleVolumes = atlas.Union(fence.StaleVolumes, []string{v.Status.ID})
	if v.Status.TargetStoragePool != "" {
		fence.InterruptedCopies = atlas.Union(fence.InterruptedCopies, []string{v.Status.ID})
	}
	return errors.Join(atlas.SaveVolume(tx, rescued), atlas.Fences.Update(tx, e.fence), setFenced(tx, e.name, reasonHostLost, fencedMessage))
}

// recordBootDiskMoves finishes the moves of boot disks that the host completed without the server seeing it. A host saves
// the record of a VM to a pool only once it has switched to the disk there, which it never undoes.
func (r *run) recordBootDiskMoves(ctx context.Context) error {
	var vms []*atlas.VM
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		vms, err = atlas.FindVMs(view, atlas.ByHost, r.name)
		return err
	})
	if err != nil {
		return fmt.Errorf("list the VMs of host %s: %w", r.name, err)
	}
	var errs []error
	for _, vm := range vms {
		s := &vm.Status
		moving := s.TargetStoragePool != "" && s.TargetStoragePool == vm.Spec.StoragePool
		if !moving || !vm.Spec.Failover || s.Host != r.name {
			continue
		}
		_, switched, err := r.cfg.Storage.Record(ctx, s.TargetStoragePool, s.ID)
		if switched {
			s.SharedDisk = true
			s.TargetStoragePool = ""
			err = r.cfg.Store.Update(ctx, func(tx store.Tx) error { return atlas.SaveVM(tx, new(*vm)) })
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("locate the boot disk of VM %s: %w", vm.Name, err))
		}
	}
	return errors.Join(errs...)
}
