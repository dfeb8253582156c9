package atlas

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

// hardwareFlags defines the flags for the hardware that can change after a VM is created.
func hardwareFlags(cmd *cobra.Command, h *atlasv1.Hardware) {
	f := cmd.Flags()
	f.BoolVar(&h.TPM, "tpm", false, "add a TPM 2.0")
	f.StringVar(&h.DiskBus, "disk-bus", "", "how the boot disk is attached: virtio or sata")
	f.StringVar(&h.NICModel, "nic-model", "", "model of the network interfaces: virtio or e1000")
	f.StringVar(&h.Display, "display", "", "adapter for the graphical console: vga or none")
	f.StringSliceVar(&h.BootOrder, "boot-order", nil, "`devices` to boot from, such as cdrom0,disk")
	cmdutil.CompleteFlag(cmd, "disk-bus", "virtio", "sata")
	cmdutil.CompleteFlag(cmd, "nic-model", "virtio", "e1000")
	cmdutil.CompleteFlag(cmd, "display", atlasv1.DisplayVGA, atlasv1.DisplayNone)
	cmdutil.CompleteFlag(cmd, "boot-order", "disk", "cdrom0,disk", "cdrom1,disk")
}

// deviceCommand sets up a command that edits the devices of a VM. edit is repeated after a conflict.
func (a *app) deviceCommand(cmd *cobra.Command, request string, edit func(*atlasv1.VirtualMachine) error) *cobra.Command {
	return a.partCommand(cmd, request, func(ctx context.Context, c *client.Client, vm *atlasv1.VirtualMachine) error {
		_, err := client.VirtualMachines(c).Modify(ctx, vm.Metadata.Name, edit)
		return err
	})
}

func (a *app) setHardwareCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "hardware VM",
		Short: "Change the device models, TPM or boot order of a VM",
		Long: `Change the hardware of a VM, from its next start. An empty --boot-order restores the default.
The firmware and Secure Boot cannot be changed.`,
		Example: "  freehold set hardware nas --boot-order cdrom0,disk\n  freehold set hardware nas --disk-bus virtio --tpm=false",
	}
	var to atlasv1.Hardware
	hardwareFlags(cmd, &to)
	cmd.MarkFlagsOneRequired("tpm", "disk-bus", "nic-model", "display", "boot-order")
	return a.deviceCommand(cmd, "hardware change", func(vm *atlasv1.VirtualMachine) error {
		h := &vm.Spec.Hardware
		inheritsTPM := vm.Status.Hardware.TPM && !h.TPM
		if inheritsTPM && cmd.Flags().Changed("tpm") && !to.TPM {
			return fmt.Errorf("--tpm: VM %s has the TPM of its source; to remove it, first set --tpm, and then --tpm=false", vm.Metadata.Name)
		}
		setIfGiven(cmd, "tpm", &h.TPM, to.TPM)
		setIfGiven(cmd, "disk-bus", &h.DiskBus, to.DiskBus)
		setIfGiven(cmd, "nic-model", &h.NICModel, to.NICModel)
		setIfGiven(cmd, "display", &h.Display, to.Display)
		setIfGiven(cmd, "boot-order", &h.BootOrder, to.BootOrder)
		return nil
	})
}

func setIfGiven[T any](cmd *cobra.Command, flag string, field *T, value T) {
	if cmd.Flags().Changed(flag) {
		*field = value
	}
}

func (a *app) insertCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "cdrom VM --image IMAGE",
		Short: "Put an ISO image into a CD drive of a VM",
		Long: `Put an ISO image into a CD drive of a VM, in place of the disc that it has. This needs no restart, unless
the VM lacks the drive, which it then gets at its next start.`,
		Example: "  freehold insert cdrom nas --image rescue --wait\n  freehold insert cdrom desktop --image virtio-win --drive 1",
	}
	var image string
	a.nameFlag(cmd, &image, "image", "Image", "ISO image to insert")
	_ = cmd.MarkFlagRequired("image")
	drive := driveFlag(cmd, "`number` of the drive: 0 (default) or 1")
	return a.deviceCommand(cmd, "disc insertion", func(vm *atlasv1.VirtualMachine) error {
		if image == "" {
			return cmdutil.Usagef("--image must name an image; to remove a disc, use 'freehold eject cdrom'")
		}
		for len(vm.Spec.CDROMs) <= *drive {
			vm.Spec.CDROMs = append(vm.Spec.CDROMs, atlasv1.CDROM{})
		}
		vm.Spec.CDROMs[*drive].Image = image
		return nil
	})
}

func (a *app) ejectCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "cdrom VM",
		Short:   "Take the discs out of the CD drives of a VM, without a restart",
		Example: "  freehold eject cdrom nas --wait\n  freehold eject cdrom desktop --drive 1",
	}
	drive := driveFlag(cmd, "`number` of the drive: 0 or 1; default: all")
	return a.deviceCommand(cmd, "disc ejection", func(vm *atlasv1.VirtualMachine) error {
		switch {
		case len(vm.Spec.CDROMs) == 0:
			return fmt.Errorf("VM %s has no CD drive", vm.Metadata.Name)
		case *drive >= len(vm.Spec.CDROMs):
			return fmt.Errorf("--drive: VM %s has no drive %d", vm.Metadata.Name, *drive)
		case cmd.Flags().Changed("drive"):
			vm.Spec.CDROMs[*drive].Image = ""
		default:
			clear(vm.Spec.CDROMs)
		}
		return nil
	})
}

func driveFlag(cmd *cobra.Command, usage string) *int {
	drive := cmd.Flags().Int("drive", 0, usage)
	cmdutil.CompleteFlag(cmd, "drive", "0", "1")
	cmd.PreRunE = func(*cobra.Command, []string) error {
		if *drive < 0 || *drive >= metalv1.MaxCDDrives {
			return cmdutil.Usagef("--drive must be 0 or 1")
		}
		return nil
	}
	return drive
}

// startsBlank reports whether a VM's disk is empty at first, so that its system comes from an installer.
func startsBlank(spec *atlasv1.VirtualMachineSpec) bool {
	return spec.Image == "" && spec.Snapshot == "" && spec.Backup == ""
}

// noteInstaller says how to use a new VM that boots an installer.
func (a *app) noteInstaller(vm *atlasv1.VirtualMachine) {
	if !startsBlank(&vm.Spec) {
		return
	}
	console := "freehold console " + vm.Metadata.Name
	if vm.Spec.Hardware.Display != atlasv1.DisplayNone {
		console += " --graphical"
	}
	a.Notef("Its disk is blank, so it has no SSH login yet. Run the installer, and eject the disc afterward:\n  %s\n  freehold eject cdrom %s\n", console, vm.Metadata.Name)
}
