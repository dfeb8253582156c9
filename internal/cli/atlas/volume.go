package atlas

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

func (a *app) createVolumeCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "volume NAME --size SIZE",
		Short: "Create a disk that outlives its VM",
		Long: `Create an empty disk that outlives its VM. It takes space once a VM attaches it. In a local pool,
it is not replicated. The snapshots and backups of its VM include it.`,
		Example: "  freehold create volume data --size 20GiB --vm db --wait\n  freehold create volume index --size 100GiB --storage-pool fast",
	}
	var in atlasv1.Volume
	var vm string
	volumeSizeFlag(cmd, &in.Spec.SizeMiB)
	a.nameFlag(cmd, &in.Spec.StoragePool, "storage-pool", "StoragePool", "storage pool; default: local")
	a.nameFlag(cmd, &vm, "vm", "VirtualMachine", "VM to attach the volume to")
	labelsFlag(cmd, &in.Metadata.Labels)
	wait := a.waitFlags(cmd, "wait until the volume is ready and, with --vm, attached")
	creator := a.CreatorFlags(cmd)
	return creator.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if vm != "" && !creator.ClientOnly() {
			if _, err := client.VirtualMachines(c).Get(ctx, vm); err != nil {
				return fmt.Errorf("--vm: %w", err)
			}
		}
		in.Metadata.Name = t.Name
		if creator.DryRun() {
			return creator.Preview(ctx, t, &in)
		}
		if _, err := client.Volumes(c).Create(ctx, &in); err != nil {
			return err
		}
		creator.Created(t)
		if vm == "" {
			return wait.forSize(ctx, t, in.Spec.SizeMiB)
		}
		if err := a.attachVolume(ctx, c, t, vm); err != nil {
			return fmt.Errorf("%w; the volume remains, so correct that and retry with 'freehold attach volume %s --vm %s'", err, t.Name, vm)
		}
		return wait.forAttachment(ctx, t, vm)
	})
}

func volumeSizeFlag(cmd *cobra.Command, sizeMiB *int64) {
	quantityFlag(cmd, "size", "`size` of the volume, such as 20GiB", sizeMiB, cmdutil.ParseSize)
	_ = cmd.MarkFlagRequired("size")
}

func (a *app) attachVolumeCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "volume NAME --vm VM",
		Short:   "Attach a volume to a VM, without a restart",
		Long:    "Attach a volume to a VM, without a restart. A local volume on another host is first moved to the VM's.",
		Example: "  freehold attach volume data --vm db --wait",
	}
	var vm string
	a.nameFlag(cmd, &vm, "vm", "VirtualMachine", "VM to attach the volume to")
	_ = cmd.MarkFlagRequired("vm")
	wait := a.waitFlags(cmd, "wait until the volume is attached, and print its path in the guest")
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if err := a.attachVolume(ctx, c, t, vm); err != nil {
			return err
		}
		return wait.forAttachment(ctx, t, vm)
	})
}

func (a *app) attachVolume(ctx context.Context, c *client.Client, t resource.Target, vm string) error {
	if err := setAttached(ctx, c, vm, t.Name, true); err != nil {
		return fmt.Errorf("attach %s to VM %s: %w", t, vm, err)
	}
	a.Printf("%s attachment requested\n", t)
	return nil
}

func (a *app) detachVolumeCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "volume NAME",
		Short: "Detach a volume from its VM, and keep its data",
		Long: `Detach a volume from its VM, and keep its data. Unmount the volume or stop the VM first.

The volume stays attached while the guest agent reports it as mounted; to cancel, attach it again.
Without an agent, it is removed at once, and what the guest has not yet written is lost.`,
		Example: "  freehold detach volume data --wait",
	}
	var expected string
	a.nameFlag(cmd, &expected, "vm", "VirtualMachine", "fail if a VM other than this one has the volume")
	wait := a.waitFlags(cmd, "wait until the VM can no longer write to the volume")
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		vm, err := userOf(ctx, c, t.Name)
		if err != nil {
			return err
		}
		if vm == "" {
			a.Printf("%s is not attached\n", t)
			return nil
		}
		if expected != "" && expected != vm {
			return fmt.Errorf("--vm: %s is attached to VM %s, not %s", t, vm, expected)
		}
		if err := setAttached(ctx, c, vm, t.Name, false); err != nil {
			return fmt.Errorf("detach %s from VM %s: %w", t, vm, err)
		}
		a.Printf("%s detachment requested\n", t)
		return wait.forDetachment(ctx, t, vm)
	})
}

// userOf returns the VM that lists a volume, which it may not hold yet, or else the one that still holds
// it, or "".
func userOf(ctx context.Context, c *client.Client, name string) (string, error) {
	vms, err := client.VirtualMachines(c).List(ctx, client.ListOptions{})
	if err != nil {
		return "", fmt.Errorf("list VMs: %w", err)
	}
	for _, vm := range vms.Items {
		if listsVolume(&vm, name) && vm.Metadata.DeletionTimestamp == nil {
			return vm.Metadata.Name, nil
		}
	}
	volume, err := client.Volumes(c).Get(ctx, name)
	if err != nil {
		return "", err
	}
	return volume.Status.VirtualMachine, nil
}

func listsVolume(vm *atlasv1.VirtualMachine, name string) bool {
	return slices.ContainsFunc(vm.Spec.Volumes, func(v atlasv1.VolumeAttachment) bool { return v.Name == name })
}

// setAttached adds a volume to a VM or removes it, and keeps the VM's other volumes.
func setAttached(ctx context.Context, c *client.Client, vm, volume string, attached bool) error {
	_, err := client.VirtualMachines(c).Modify(ctx, vm, func(vm *atlasv1.VirtualMachine) error {
		if !attached {
			vm.Spec.Volumes = slices.DeleteFunc(vm.Spec.Volumes, func(v atlasv1.VolumeAttachment) bool { return v.Name == volume })
		} else if !listsVolume(vm, volume) {
			vm.Spec.Volumes = append(vm.Spec.Volumes, atlasv1.VolumeAttachment{Name: volume})
		}
		return nil
	})
	return err
}

func (a *app) resizeVolumeCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "volume NAME --size SIZE",
		Short:   "Grow a volume, without a restart",
		Long:    "Grow a volume, without a restart. It cannot shrink. Afterward, grow the file system in the guest.",
		Example: "  freehold resize volume data --size 40GiB --wait",
	}
	var spec atlasv1.VolumeSpec
	volumeSizeFlag(cmd, &spec.SizeMiB)
	wait := a.waitFlags(cmd, "wait until the volume has the size")
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if _, err := patchSpec(ctx, client.Volumes(c), t.Name, spec); err != nil {
			return err
		}
		a.Printf("%s resize requested\n", t)
		return wait.forSize(ctx, t, spec.SizeMiB)
	})
}

func (a *app) migrateVolumeCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "volume NAME --storage-pool POOL",
		Short:   "Move a detached volume to another storage pool",
		Long:    "Move a detached volume to another storage pool. To cancel the copy, move the volume back to its previous pool.",
		Example: "  freehold migrate volume data --storage-pool ceph --wait",
	}
	var pool string
	a.nameFlag(cmd, &pool, "storage-pool", "StoragePool", "storage pool to move the volume to")
	_ = cmd.MarkFlagRequired("storage-pool")
	wait := a.waitFlags(cmd, "show progress until the volume is in the pool")
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if pool == "" {
			return cmdutil.Usagef("--storage-pool must not be empty")
		}
		if _, err := patchSpec(ctx, client.Volumes(c), t.Name, map[string]string{"storagePool": pool}); err != nil {
			return err
		}
		a.Printf("%s move requested\n", t)
		return wait.forMove(ctx, t, pool)
	})
}
