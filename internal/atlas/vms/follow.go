package vms

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/store"
)

// follow reassigns a missing VM to another host that has it. That is necessary after the server was
// restored from a backup that predates a migration. It returns errSuperseded if it reassigned the VM,
// a reason to wait if the host's report is unconfirmed, and the zero verdict if there is no such host.
func (r *run) follow(ctx context.Context, found copies) (verdict, error) {
	name := found.live()
	// A locked copy is better than none, except for a deletion, which its host would refuse.
	if name == "" && len(found) == 1 && !r.vm.Deleting() {
		name = found.hosts()[0]
	}
	seen := found[name]
	if seen == nil {
		return verdict{}, nil
	}
	if v, err := r.confirmHost(ctx, name); err != nil || v.reason != "" {
		if r.vm.Status.ID != "" {
			r.vm.Status.State = atlasv1.StateUnknown
		}
		return v, err
	}
	return verdict{}, r.updateAndRequeue(ctx, func(tx store.Tx, vm *atlas.VM) error {
		host, err := atlas.Hosts.Get(tx, name)
		if err != nil {
			return err
		}
		host.Status.UnknownVMs = slices.DeleteFunc(host.Status.UnknownVMs, func(u atlasv1.UnknownVM) bool { return u.ID == r.id })
		if vm.Status.Host == "" {
			vm.Status.Restarts = vm.Spec.Restarts // as at its placement
		}
		vm.Status.Host = name
		vm.Status.ID = r.id
		vm.Status.Reservations = nil
		vm.Status.SharedDisk = seen.Desired.StoragePool != ""
		vm.Status.LastMigrationID = "" // if that migration still locks this copy, it is stale and must stay locked
		atlas.Reserve(vm, name, atlas.SizeOf(&seen.Desired))
		if err := atlas.SaveHost(tx, host); err != nil {
			return err
		}
		return differences.Clear(tx, referenceTo(vm.Name))
	})
}

// confirmHost returns the zero verdict if the VM may be reassigned to a host that reports it. That gives the host
// the keys of its shared disks, and a compromised host can report any VM, so Ceph or the operator must confirm it.
func (r *run) confirmHost(ctx context.Context, host string) (verdict, error) {
	var disks []sharedDisk
	err := r.cfg.Store.View(ctx, func(v store.Reader) (err error) {
		disks, err = identifyingDisks(v, r.vm)
		return err
	})
	if err != nil {
		return verdict{}, fmt.Errorf("list the shared disks of VM %s: %w", r.vm.Name, err)
	}
	for _, disk := range disks {
		holders, known := r.cfg.KeyHolders(disk.pool.Name, disk.namespace)
		if !known && !disk.pool.Missing {
			return waiting(paceFast, reasonPoolNotReady, "host %s reports the VM; waiting for storage pool %s to confirm that", host, disk.pool.Name), r.clearDifference(ctx)
		}
		if !slices.Contains(holders, host) {
			return r.awaitAcceptance(ctx, unconfirmedFinding(r.vm, host))
		}
	}
	return verdict{}, nil
}

// awaitAcceptance records finding, and returns the zero verdict once the operator has accepted it.
func (r *run) awaitAcceptance(ctx context.Context, finding meta.Finding) (verdict, error) {
	var resolution meta.Resolution
	err := r.update(ctx, func(tx store.Tx, _ *atlas.VM) (err error) {
		resolution, err = differences.Record(tx, finding)
		return err
	})
	if err != nil || resolution == meta.ResolutionAccept {
		return verdict{}, err
	}
	return stalled(paceFast, reasonDiffers, `%s; if you know that the VM is there, run "freehold accept %s"; otherwise %s`,
		finding.Message, differences.Name(finding.Object), finding.Enforce.Refusal), nil
}

// sharedDisk locates a disk in a shared storage pool.
type sharedDisk struct {
	pool      atlas.Pool
	namespace string
}

// identifyingDisks returns the disks whose keys prove that the server has given vm to a host: the boot disk if that is
// shared, and otherwise all shared volumes. The boot disk is enough, because the database may list outdated volumes.
func identifyingDisks(r store.Reader, vm *atlas.VM) (disks []sharedDisk, _ error) {
	add := func(poolName, namespace string) error {
		pool, err := atlas.LookupPool(r, poolName)
		if pool.Shared || pool.Missing {
			disks = append(disks, sharedDisk{pool, namespace})
		}
		return err
	}
	err := add(vm.Spec.StoragePool, metalv1.VMNamespace(atlas.MetalID(&vm.Metadata)))
	if err != nil || len(disks) > 0 {
		return disks, err
	}
	names := atlas.Union(atlas.VolumeNames(&vm.Spec), vm.Status.Volumes)
	volumes, err := atlas.LookupVolumes(r, names)
	if err != nil {
		return nil, err
	}
	for _, name := range names {
		v := volumes[name]
		if v == nil {
			continue
		}
		for _, pool := range atlas.Union([]string{cmp.Or(v.Status.StoragePool, v.Spec.StoragePool), v.Status.TargetStoragePool}) {
			if err := add(pool, metalv1.VolumeNamespace(atlas.VolumeID(v))); err != nil {
				return nil, err
			}
		}
	}
	return disks, nil
}

// unconfirmedFinding describes a missing VM that is reported by a host without keys for its shared disks.
func unconfirmedFinding(vm *atlas.VM, host string) meta.Finding {
	return meta.Finding{
		Object: referenceTo(vm.Name), Type: meta.DifferenceChanged,
		Message: fmt.Sprintf("host %s reports the VM, but Ceph does not confirm that it was given the VM's shared disks", host),
		Fields:  []meta.FieldDifference{{Field: "status.host", Stored: vm.Status.Host, Observed: host}},
		Accept:  meta.Outcome{Description: fmt.Sprintf("assign the VM to host %s, which can then read and change its shared disks", host)},
		Enforce: meta.Outcome{
			Refusal: fmt.Sprintf(`run "metald vm delete %s" on host %s, or delete that host if it is compromised`, atlas.MetalID(&vm.Metadata), host),
		},
	}
}
