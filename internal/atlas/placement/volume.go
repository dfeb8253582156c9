package placement

import (
	"cmp"
	"maps"
	"slices"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// Volume describes a volume that needs a host.
type Volume struct {
	// SizeMiB is the space that it needs there, which is 0 in a shared pool.
	SizeMiB int64
	// Host has the data, if there is any.
	Host string
	// Reserved lists the hosts whose allocation already includes the volume.
	Reserved []string
	// Pools has those that the host must be able to use: the pool in the spec, and a shared one that still has the data.
	Pools []atlas.Pool
}

// DescribeVolume returns what placement needs to know about v.
func DescribeVolume(r store.Reader, v *atlas.Volume) (d Volume, _ error) {
	wanted, wantedErr := atlas.LookupPool(r, v.Spec.StoragePool)
	present, presentErr := atlas.LookupPool(r, atlas.DataPool(v))
	counted, countedErr := atlas.TakesHostSpace(r, v)
	hosts, hostsErr := atlas.VolumeHosts(r, v)
	d = Volume{Host: v.Status.Host, Pools: []atlas.Pool{wanted}}
	if present.Shared && present.Name != wanted.Name {
		d.Pools = append(d.Pools, present)
	}
	if counted || !wanted.Shared {
		d.SizeMiB = atlas.VolumeMiB(v)
	}
	if counted {
		d.Reserved = hosts
	}
	return d, cmp.Or(wantedErr, presentErr, countedErr, hostsErr)
}

func describeVolumes(r store.Reader, names []string) (list []Volume, _ error) {
	found, err := atlas.LookupVolumes(r, names)
	if err != nil {
		return nil, err
	}
	for _, name := range slices.Sorted(maps.Keys(found)) {
		d, err := DescribeVolume(r, found[name])
		if err != nil {
			return nil, err
		}
		list = append(list, d)
	}
	return list, nil
}

func (v *Volume) unreservedMiB(h *Host) int64 {
	if slices.Contains(v.Reserved, h.Name) {
		return 0
	}
	return v.SizeMiB
}

// Obstacle returns why h cannot store the volume, or "". A cordoned host still takes the volumes of its VMs.
func (v *Volume) Obstacle(h *Host) string {
	obstacle := poolObstacle(v.Pools, h)
	if obstacle == "" && !h.hasDisk(v.unreservedMiB(h)) {
		return "insufficient disk space"
	}
	return obstacle
}

// Choose returns the available host with the most free space that can store the volume, other than
// those in avoid. It returns "" if there is none.
func (v *Volume) Choose(hosts []Host, avoid []string) string {
	best := &Host{}
	for i := range hosts {
		h := &hosts[i]
		suitable := !slices.Contains(avoid, h.Name) && h.Unavailable == "" && v.Obstacle(h) == ""
		if suitable && (best.Name == "" || h.freeDiskMiB() > best.freeDiskMiB()) {
			best = h
		}
	}
	return best.Name
}

// Hosts returns the region's hosts, sorted by name. The caller must not modify them.
func (r *Region) Hosts() []Host { return r.hosts }

func poolObstacle(pools []atlas.Pool, h *Host) string {
	for _, pool := range pools {
		if obstacle := pool.Obstacle(h.Name, h.Labels); obstacle != "" {
			return obstacle
		}
	}
	return ""
}

// pools returns those of the VM's boot disk and volumes.
func (vm *Request) pools() []atlas.Pool {
	pools := []atlas.Pool{vm.Pool}
	for _, v := range vm.Volumes {
		pools = append(pools, v.Pools...)
	}
	return pools
}

// bootDiskMiB returns the space that the boot disk takes on a host.
func (vm *Request) bootDiskMiB() int64 { return atlas.OnHost(vm.Resources, vm.Pool.Shared).DiskMiB }

// unreservedMiB returns the space that the VM's volumes would add to the allocation of h.
func (vm *Request) unreservedMiB(h *Host) (mib int64) {
	for _, v := range vm.Volumes {
		mib += v.unreservedMiB(h)
	}
	return mib
}

// presentMiB returns the size of the VM's volumes that need not be copied to h.
func (vm *Request) presentMiB(h *Host) (mib int64) {
	for _, v := range vm.Volumes {
		if v.Host == h.Name {
			mib += v.SizeMiB
		}
	}
	return mib
}
