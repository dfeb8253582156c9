package failover

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/kernel/store"
)

func hostOfStrandedVolume(e store.Event) []string {
	var status struct {
		Host  string
		State atlasv1.VolumeState
	}
	_ = json.Unmarshal(e.Object.Status, &status) // a malformed object fails when it is read
	if status.Host == "" || !isStranded(status.State) {
		return nil
	}
	return []string{status.Host}
}

func isStranded(s atlasv1.VolumeState) bool {
	return s == atlasv1.VolumeUnknown || s == atlasv1.VolumeLost
}

// rescueVolumes reassigns the host's detached shared volumes once the host is known to be lost. They alone are no
// reason to fence a host that may return. It reports whether the host still has shared volumes.
func (r *run) rescueVolumes(ctx context.Context) (remain bool, _ error) {
	var volumes []*atlas.Volume
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		if err := r.load(view); err != nil || r.inDoubt() {
			return err
		}
		volumes, remain, err = r.strandedVolumes(view)
		return err
	})
	if err != nil || len(volumes) == 0 {
		return remain, err
	}
	var disks []disk
	for _, v := range volumes {
		disks = append(disks, disk{v.Status.StoragePool, metalv1.VolumeNamespace(v.Status.ID)})
	}
	e := &evacuation{run: r, addresses: map[string][]netip.Addr{}}
	if err := e.findAddresses(ctx, disks); err != nil {
		return true, err
	}
	for _, d := range disks {
		if len(e.addresses[d.pool]) == 0 {
			return true, errUnknownAddress(d.pool)
		}
	}
	if err := e.block(ctx, disks); err != nil {
		return true, fmt.Errorf("fence the host: %w", err)
	}
	var errs []error
	for i, v := range volumes {
		if err := e.rescueVolume(ctx, v.UID, disks[i]); err != nil {
			errs = append(errs, fmt.Errorf("recover volume %s: %w", v.Name, err))
		}
	}
	return true, errors.Join(errs...)
}

// rescueVolume evicts the host from the disk of a volume, and assigns the volume to another host.
func (e *evacuation) rescueVolume(ctx context.Context, uid string, d disk) error {
	others, err := e.cfg.Storage.Evict(ctx, d.pool, d.namespace, e.name, e.addresses[d.pool])
	if err != nil {
		return err
	}
	if len(others) > 0 {
		return fmt.Errorf("the machine at %s is using it", others[0])
	}
	return e.cfg.Store.Update(ctx, func(tx store.Tx) error { return e.reassignVolume(tx, uid) })
}

// strandedVolumes returns the host's shared volumes that no VM there uses, and that another host can take.
func (r *run) strandedVolumes(view store.Reader) (stranded []*atlas.Volume, anyShared bool, _ error) {
	volumes, err := atlas.FindVolumes(view, atlas.ByHost, r.name)
	if err != nil || len(volumes) == 0 {
		return nil, false, err
	}
	region, err := placement.Load(view)
	if err != nil {
		return nil, false, fmt.Errorf("load the hosts: %w", err)
	}
	for _, v := range volumes {
		s := &v.Status
		local, spaceErr := atlas.TakesHostSpace(view, v)
		used, useErr := r.isUsed(view, v)
		need, needErr := placement.DescribeVolume(view, v)
		if err := errors.Join(spaceErr, useErr, needErr); err != nil {
			return nil, false, fmt.Errorf("examine volume %s: %w", v.Name, err)
		}
		anyShared = anyShared || !local
		atRest := s.Move == nil && s.TargetStoragePool == "" && len(s.StrayCopies) == 0 && !v.Deleting()
		canMove := !local && !used && atRest && s.ID != ""
		if canMove && isStranded(s.State) && need.Choose(region.Hosts(), []string{r.name}) != "" {
			stranded = append(stranded, v)
		}
	}
	return stranded, anyShared, nil
}

// isUsed reports whether v has to stay with a VM. On a removed host, dropping it from the VM's spec is enough to release it.
func (r *run) isUsed(view store.Reader, v *atlas.Volume) (bool, error) {
	users, err := atlas.VolumeUsers(view, v.Name)
	holdsVolume := func(vm *atlas.VM) bool {
		attached := vm.Status.ID != "" && slices.Contains(vm.Status.Volumes, v.Name)
		return vm.Status.Host == r.name || attached
	}
	attachedOnHost := r.host != nil && v.Status.VirtualMachine != ""
	return slices.ContainsFunc(users, holdsVolume) || attachedOnHost, err
}

func (e *evacuation) reassignVolume(tx store.Tx, uid string) error {
	if err := e.reload(tx); err != nil || e.fence == nil {
		return errors.Join(err, errReturned)
	}
	volumes, _, err := e.strandedVolumes(tx)
	i := slices.IndexFunc(volumes, func(v *atlas.Volume) bool { return v.UID == uid })
	if i < 0 {
		return err
	}
	v := volumes[i]
	region, regionErr := placement.Load(tx)
	need, needErr := placement.DescribeVolume(tx, v)
	if err := errors.Join(regionErr, needErr); err != nil {
		return fmt.Errorf("choose a host: %w", err)
	}
	v.Status.Host = need.Choose(region.Hosts(), []string{e.name})
	v.Status.State = atlasv1.VolumeMoving
	v.Status.VirtualMachine = ""
	v.Status.Recovering = true
	e.fence.Status.StaleVolumes = atlas.Union(e.fence.Status.StaleVolumes, []string{v.Status.ID})
	return errors.Join(atlas.SaveVolume(tx, v), atlas.Fences.Update(tx, e.fence), setFenced(tx, e.name, reasonHostLost, fencedMessage))
}
