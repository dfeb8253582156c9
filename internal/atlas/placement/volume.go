package placement

import (
	"maps"
	"slices"

	"k8s.io/apimachinery/pkg/labels"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// Volume describes a volume that needs space on a host.
type Volume struct {
	SizeMiB int64
	// Host has the data, if there is any.
	Host string
	// Reserved lists the hosts whose allocation already includes the volume.
	Reserved []string
	// Selector matches the hosts of Pool.
	Pool     string
	Selector labels.Selector
}

// DescribeVolume returns what placement needs to know about v.
func DescribeVolume(r store.Reader, v *atlas.Volume) (d Volume, err error) {
	d = Volume{SizeMiB: atlas.VolumeMiB(v), Host: v.Status.Host, Pool: v.Spec.StoragePool}
	if d.Reserved, err = atlas.VolumeHosts(r, v); err != nil {
		return d, err
	}
	d.Selector, err = atlas.PoolSelector(r, d.Pool)
	return d, err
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
	switch {
	case !v.Selector.Matches(h.Labels):
		return "not in storage pool " + v.Pool
	case v.unreservedMiB(h) > h.freeDiskMiB():
		return "insufficient disk space"
	}
	return ""
}

// Choose returns the available host with the most free space that can store the volume, other than
// those in avoid. It returns "" if there is none.
func (v *Volume) Choose(hosts []Host, avoid []string) string {
	best := &Host{}
	for i := range hosts {
		h := &hosts[i]
		suitable := !slices.Contains(avoid, h.Name) && h.Unavailable == "" && v.Obstacle(h) == ""
		if suitable && h.freeDiskMiB() > best.freeDiskMiB() {
			best = h
		}
	}
	return best.Name
}

// Hosts returns the region's hosts, sorted by name. The caller must not modify them.
func (r *Region) Hosts() []Host { return r.hosts }

// poolWithout returns a pool of the VM's volumes that does not include h, or "".
func (vm *Request) poolWithout(h *Host) string {
	for _, v := range vm.Volumes {
		if !v.Selector.Matches(h.Labels) {
			return v.Pool
		}
	}
	return ""
}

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
