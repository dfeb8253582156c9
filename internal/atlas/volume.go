package atlas

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
)

type (
	// Volume is a stored volume.
	Volume = store.Resource[atlasv1.VolumeSpec, atlasv1.VolumeStatus]
	// StoragePool is a stored storage pool.
	StoragePool = store.Resource[atlasv1.StoragePoolSpec, atlasv1.StoragePoolStatus]
)

// ByPool indexes [Volumes] by their [VolumePools].
const ByPool = "pool"

var (
	// Volumes must be written with [SaveVolume]. [ByHost] indexes a volume under its host and the
	// destination of its move.
	Volumes = store.Type[atlasv1.VolumeSpec, atlasv1.VolumeStatus]{
		Kind: store.Kind{Name: "volume", Indexes: indexes{ByHost: volumeHostsOf, ByVM: holderOf, ByPool: poolOf, byID: volumeIDOf}},
	}
	// StoragePools is the stored kind of [StoragePool].
	StoragePools = store.Type[atlasv1.StoragePoolSpec, atlasv1.StoragePoolStatus]{Kind: store.Kind{Name: "storagepool"}}
)

func volumesOf(o *store.Object) []string {
	var status struct{ Volumes []string }
	_ = json.Unmarshal(o.Status, &status) // a malformed object fails when it is read
	return status.Volumes
}

func volumeHostsOf(o *store.Object) []string {
	var status atlasv1.VolumeStatus
	_ = json.Unmarshal(o.Status, &status)
	return ownHosts(&status)
}

func ownHosts(s *atlasv1.VolumeStatus) (names []string) {
	if s.Host != "" {
		names = append(names, s.Host)
	}
	if s.Move != nil {
		names = append(names, s.Move.Destination)
	}
	return names
}

func poolOf(o *store.Object) []string {
	var v Volume
	_ = json.Unmarshal(o.Spec, &v.Spec)
	_ = json.Unmarshal(o.Status, &v.Status)
	return VolumePools(&v)
}

func volumeIDOf(o *store.Object) []string {
	v := &Volume{Name: o.Name, UID: o.UID}
	_ = json.Unmarshal(o.Status, &v.Status)
	return []string{VolumeID(v)}
}

// VolumeID returns the ID that v has or will have on hosts.
func VolumeID(v *Volume) string {
	return cmp.Or(v.Status.ID, MetalID(&store.Metadata{Name: v.Name, UID: v.UID}))
}

// DerivesFrom reports whether id is that of an object that was created under name.
func DerivesFrom(id, name string) bool { return NameInID(id) == idPrefix(name) }

// VolumeMiB returns the space that v takes in its pool. Growth counts once the host has accepted it.
func VolumeMiB(v *Volume) int64 { return cmp.Or(v.Status.SizeMiB, v.Spec.SizeMiB) }

// VolumeNames returns the sorted names of the volumes in a VM's spec.
func VolumeNames(spec *atlasv1.VirtualMachineSpec) (names []string) {
	for _, v := range spec.Volumes {
		names = append(names, v.Name)
	}
	slices.Sort(names)
	return names
}

// Attachment returns the entry of the named volume in spec, or nil.
func Attachment(spec *atlasv1.VirtualMachineSpec, volume string) *atlasv1.VolumeAttachment {
	i := slices.IndexFunc(spec.Volumes, func(a atlasv1.VolumeAttachment) bool { return a.Name == volume })
	if i < 0 {
		return nil
	}
	return &spec.Volumes[i]
}

// DeviceName returns the name under which a guest sees a volume.
func DeviceName(a atlasv1.VolumeAttachment) string { return cmp.Or(a.DeviceName, a.Name) }

// AttachmentOf returns the entry of a spec that corresponds to what a host has attached to the VM, even if
// spec or the database lacks the volume. A host knows only the volume's ID and its device name.
func AttachmentOf(spec *atlasv1.VirtualMachineSpec, has metalv1.VolumeAttachment) atlasv1.VolumeAttachment {
	original := NameInID(has.ID)
	for _, a := range append(slices.Clone(spec.Volumes), atlasv1.VolumeAttachment{Name: has.Name}) {
		mayHaveID := original == "" || DerivesFrom(has.ID, a.Name) || slices.Contains(FallbackNames(has.ID), a.Name)
		if mayHaveID && DeviceName(a) == has.Name {
			return a
		}
	}
	return atlasv1.VolumeAttachment{Name: original, DeviceName: has.Name}
}

// Union returns the distinct names in lists, sorted.
func Union(lists ...[]string) []string {
	names := slices.Concat(lists...)
	slices.Sort(names)
	return slices.Compact(names)
}

// FindVolumes returns the volumes that have value in index, sorted by name.
func FindVolumes(r store.Reader, index, value string) ([]*Volume, error) {
	found, _, err := Volumes.List(r, store.Query{Index: index, Value: value})
	if err != nil {
		return nil, fmt.Errorf("find the volumes with %s %s: %w", index, value, err)
	}
	return found, nil
}

// LookupVolumes returns those of the named volumes that exist, by name.
func LookupVolumes(r store.Reader, names []string) (map[string]*Volume, error) {
	found := map[string]*Volume{}
	for _, name := range names {
		v, err := Lookup(r, Volumes, name)
		if err != nil {
			return nil, fmt.Errorf("get volume %s: %w", name, err)
		}
		if v != nil {
			found[name] = v
		}
	}
	return found, nil
}

// LookupByVolumeID returns the volume with the given [VolumeID], or nil if there is none.
func LookupByVolumeID(r store.Reader, id string) (*Volume, error) {
	found, err := FindVolumes(r, byID, id)
	if len(found) == 0 {
		return nil, err
	}
	return found[0], nil
}

// VolumeUsers returns the VMs whose spec names a volume. Only the resolution of a difference can lead to
// more than one.
func VolumeUsers(r store.Reader, name string) ([]*VM, error) {
	return FindVMs(r, BySpec, Reference("volumes", name))
}

// MayHold reports whether the database gives v to vm, regardless of what the host of vm reports.
func MayHold(vm *VM, v *Volume) bool {
	return Attachment(&vm.Spec, v.Name) != nil || v.Status.VirtualMachine == vm.Name
}

// UnknownVolumeReference returns the reference by which the difference of an unknown volume is known.
func UnknownVolumeReference(host, id string) meta.ObjectReference {
	return meta.ObjectReference{Kind: "Volume", Parent: host, Name: id}
}

// VolumeHosts returns the hosts whose allocation includes v: its own, the destination of its move, and
// those of a VM that holds space for it.
func VolumeHosts(r store.Reader, v *Volume) ([]string, error) {
	vms, err := FindVMs(r, byVolume, v.Name)
	if err != nil {
		return nil, fmt.Errorf("find the VM of volume %s: %w", v.Name, err)
	}
	names := ownHosts(&v.Status)
	for _, vm := range vms {
		for _, held := range vm.Status.Reservations {
			names = append(names, held.Host)
		}
	}
	return Union(names), nil
}

// SaveVolume updates v and the allocations of its former and current hosts.
func SaveVolume(tx store.Tx, v *Volume) error {
	old, err := Volumes.Get(tx, v.Name)
	if err != nil {
		return err
	}
	if err := Volumes.Update(tx, v); err != nil {
		return err
	}
	return RefreshVolumeHosts(tx, v, ownHosts(&old.Status)...)
}

// RefreshVolumeHosts recomputes the allocations of the [VolumeHosts] of v, and of others.
func RefreshVolumeHosts(tx store.Tx, v *Volume, others ...string) error {
	names, err := VolumeHosts(tx, v)
	if err != nil {
		return err
	}
	for _, name := range Union(names, others) {
		if err := RefreshHost(tx, name); err != nil {
			return fmt.Errorf("update the allocation of host %s: %w", name, err)
		}
	}
	return nil
}

// VolumesOn returns the volumes whose [VolumeHosts] include host. attached names those of its VMs, which may have
// yet to arrive.
func VolumesOn(r store.Reader, host string, attached []string) (map[string]*Volume, error) {
	found, err := LookupVolumes(r, attached)
	if err != nil {
		return nil, err
	}
	present, err := FindVolumes(r, ByHost, host)
	for _, v := range present {
		found[v.Name] = v
	}
	return found, err
}

// volumeSpace returns the MiB that the volumes of [VolumesOn] and the unknown ones take on host, and whether there are any.
func volumeSpace(r store.Reader, host *Host, attached []string) (mib int64, exist bool, _ error) {
	counted, err := VolumesOn(r, host.Name, attached)
	if err != nil {
		return 0, false, err
	}
	for _, v := range counted {
		onHost, err := TakesHostSpace(r, v)
		if err != nil {
			return 0, false, err
		}
		if onHost {
			mib += VolumeMiB(v)
		}
	}
	for _, v := range host.Status.UnknownVolumes {
		if v.StoragePool == "" {
			mib += v.SizeMiB
		}
	}
	return mib, len(counted)+len(host.Status.UnknownVolumes) > 0, nil
}

// TakesHostSpace reports whether the data of v is in a pool that is not shared, or is being copied to one.
func TakesHostSpace(r store.Reader, v *Volume) (bool, error) {
	for _, name := range Union([]string{DataPool(v), cmp.Or(v.Status.TargetStoragePool, DataPool(v))}) {
		if pool, err := LookupPool(r, name); err != nil || !pool.Shared {
			return true, err
		}
	}
	return false, nil
}

// VolumeInTransit reports whether v is moving between hosts or pools. No VM can have it attached until that has ended.
func VolumeInTransit(v *Volume) bool { return v.Status.Move != nil || v.Status.TargetStoragePool != "" }

// DataPool returns the storage pool that has the data of v, or in which it will be created.
func DataPool(v *Volume) string {
	if v.Status.ID == "" {
		return v.Spec.StoragePool
	}
	return cmp.Or(v.Status.StoragePool, v.Spec.StoragePool)
}

// VolumePools returns the storage pools that v has or may have data in, and the one in its spec.
func VolumePools(v *Volume) []string {
	s := &v.Status
	names := Union([]string{v.Spec.StoragePool, s.StoragePool, s.TargetStoragePool, s.FormerStoragePool})
	return slices.DeleteFunc(names, func(name string) bool { return name == "" })
}
