package vms

import (
	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const kind = "VirtualMachine"

// DeletionOf describes the deletion of vm.
func DeletionOf(vm *atlas.VM) meta.Consequence {
	c := deletionOf(vm.Name, vm.Spec.DiskMiB)
	if len(vm.Spec.Volumes) > 0 {
		c.Message += "; its volumes are kept: " + atlas.Abbreviate(atlas.VolumeNames(&vm.Spec), 5)
	}
	return c
}

func deletionOf(name string, diskMiB int64) meta.Consequence {
	return meta.Consequence{
		Effect: meta.EffectDeleteDisk, Kind: kind, Name: name, Message: "the VM is deleted with its disk of " + atlas.FormatMiB(diskMiB),
	}
}

func consequences(c *change) ([]meta.Consequence, error) {
	switch {
	case c.IsDelete():
		return []meta.Consequence{DeletionOf(c.Old)}, nil
	case c.Old == nil || c.Old.Status.ID == "":
		return nil, nil
	}
	list := interruptions(c.Name, &c.New.Spec, metalv1.PowerState(c.Old.Spec.Power), c.Old.Spec.Restarts)
	if resource.EqualJSON(c.Old.Spec.Snapshots, c.New.Spec.Snapshots) {
		return list, nil
	}
	pruned, err := images.Pruned(c.Tx, c.New)
	return append(list, pruned...), err
}

// checkSnapshotsStored returns a conflict if deleting vm would also lose a snapshot that was requested
// to preserve it.
func checkSnapshotsStored(r store.Reader, vm *atlas.VM) error {
	hasDisk := vm.Status.ID != "" && vm.Status.State != atlasv1.StateLost
	if vm.Deleting() || !hasDisk {
		return nil
	}
	names, err := atlas.UnstoredSnapshots(r, store.Query{Index: atlas.ByVM, Value: vm.Name}, func(s *atlas.Snapshot) bool {
		return s.Status.VirtualMachineUID == vm.UID
	})
	if len(names) > 0 {
		return rest.Conflict("virtual machine %q has snapshots that are not stored yet: %s; wait for them, or delete them first",
			vm.Name, atlas.Abbreviate(names, 10))
	}
	return err
}

// cascade lists the VMs on hosts that are removed by force.
func cascade(r store.Reader, lost resource.Losses) (list []meta.Consequence, _ error) {
	for _, host := range lost.Of("Host") {
		vms, err := atlas.FindVMs(r, atlas.ByHost, host.Name)
		if err != nil {
			return nil, err
		}
		for _, vm := range vms {
			// A VM that was only migrating to the host stays where it is.
			if vm.Status.Host == host.Name {
				list = append(list, meta.Consequence{
					Effect: meta.EffectAbandon, Kind: kind, Name: vm.Name, Message: "it becomes Lost, with its disk, unless the host joins again or another host has it",
				})
			}
		}
	}
	return list, nil
}
