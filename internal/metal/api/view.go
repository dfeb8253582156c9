package api

import (
	"cmp"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

// View returns the public representation of a VM.
func View(r *vm.Record) metalv1.VM {
	s := r.Spec // stored in canonical form, so its collections are not nil
	v := metalv1.VM{ID: r.Name, Observed: observedOf(r.Status), Desired: metalv1.Desired{
		CPUMillicores: s.CPUMillicores, MemoryMiB: s.MemoryMiB, DiskMiB: s.DiskMiB, DiskLimits: s.DiskLimits,
		Image: metalv1.Image{
			Ref: s.Image.Ref, Architecture: s.Image.Architecture, Boot: s.Image.Boot,
			Cmdline: s.Image.Cmdline, Firmware: s.Image.Firmware, CacheImage: s.Image.CacheImage,
		},
		Hostname: s.Hostname, SSHKeys: s.SSHKeys, Metadata: s.Metadata, Network: s.Network,
		Power: s.Power, Generation: s.Generation, RestartGeneration: s.RestartGeneration, Volumes: s.Volumes,
		StoragePool: s.StoragePool, Devices: s.Devices, CDs: s.InsertedCDs(),
	}}
	v.Image.Ref = s.Image.Ref
	v.Image.Digests = map[string]string{}
	for name, source := range image.Sources(s.Image) {
		v.Image.Digests[name] = source.SHA256
	}
	v.Network.MAC = s.MAC
	v.ManifestSequence = s.Manifest.Sequence
	v.Observed.SSHKeysPending = r.Status.KeysPending(s)
	v.Observed.Recovering = s.Recovering
	for _, p := range s.RestorePoints {
		v.RestorePoints = append(v.RestorePoints, p.RestorePoint)
	}
	if s.Restore.ID != "" {
		v.Restore = &s.Restore.Restore
	}
	if s.DiskMove.UID != "" {
		v.DiskMove = new(r.Status.DiskMove)
		v.DiskMove.StoragePool = s.DiskMove.StoragePool
	}
	if s.Lock != nil {
		v.Migration = &s.Lock.VMMigration
	}
	return v
}

func observedOf(s vm.Status) metalv1.Observed {
	return metalv1.Observed{
		State: cmp.Or(s.State, metalv1.StateUnknown), Phase: s.Phase, Error: s.Error,
		Generation: s.Generation, RestartGeneration: s.RestartGeneration, StartedAt: s.StartedAt,
		Addresses: append([]string{}, s.Addresses...), DiskUsedMiB: s.DiskUsedMiB, RestartRequired: s.RestartRequired,
		HasRun: s.Checkpoint.HasRun, NetworkGeneration: s.Checkpoint.NetworkGeneration, Interfaces: s.Interfaces, BootFailure: s.BootFailure,
	}
}
