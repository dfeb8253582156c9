package atlas

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

// vmCommand returns the "vm" subcommand of a verb.
func vmCommand(short string) *cobra.Command {
	return &cobra.Command{Use: "vm NAME", Aliases: []string{"vms", "virtual-machine", "virtual-machines"}, Short: short}
}

// forVM waits until a VM is ready, and prints its state, host and address. It does nothing
// without --wait.
func (w *waiter) forVM(ctx context.Context, t resource.Target) error {
	if !w.enabled {
		return nil
	}
	var s atlasv1.VirtualMachineStatus
	if err := w.until(ctx, t, resource.Ready, &s); err != nil {
		return err
	}
	address := ""
	bridged := bridgedAddresses(&s)
	switch {
	case s.PublicIPv4.IsValid():
		address = " at " + s.PublicIPv4.String()
	case len(bridged) > 0:
		address = ", and its guest reports the address " + bridged[0].String()
	case s.MeshIPv4.IsValid():
		address = " at mesh address " + s.MeshIPv4.String()
	}
	w.Printf("%s is %s on host %s%s\n", t, strings.ToLower(string(s.State)), s.Host, address)
	return nil
}

// forChange is like forVM, but accepts a guest that has failed to boot, because the change may be part of its repair.
func (w *waiter) forChange(ctx context.Context, t resource.Target) error {
	err := w.forVM(ctx, t)
	if stall, ok := errors.AsType[stallError](err); ok && stall.Reason == atlasv1.ReasonBootFailed {
		w.Notef("Warning: %s has been changed, but is not ready: %s\n", t, stall)
		return nil
	}
	return err
}

// forNewVM is like forVM, but also waits until the volumes are attached and a stream node has enrolled.
func (w *waiter) forNewVM(ctx context.Context, t resource.Target, spec *atlasv1.VirtualMachineSpec) error {
	if err := w.forVM(ctx, t); err != nil || !w.enabled {
		return err
	}
	for _, v := range spec.Volumes {
		volume, err := w.Resolve(ctx, "Volume", v.Name, nil)
		if err != nil {
			return err
		}
		if err := w.forAttachment(ctx, volume, t.Name); err != nil {
			return err
		}
	}
	if !spec.StreamNode {
		return nil
	}
	if err := w.until(ctx, t, enrolled, nil); err != nil {
		return err
	}
	w.Printf("node/%s enrolled\n", t.Name)
	return nil
}

// changeCommand sets up a command that changes a VM and can wait for the outcome.
func (a *app) changeCommand(cmd *cobra.Command, verb string, batch resource.Batch, change func(ctx context.Context, c *client.Client, name string) error) *cobra.Command {
	wait := a.waitFlags(cmd, "wait until the host has applied the change")
	batch.Request = func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		if err := change(ctx, c, t.Name); err != nil {
			return nil, err
		}
		a.Printf("%s %s requested\n", t, verb)
		return func() error { return wait.forVM(ctx, t) }, nil
	}
	return a.BatchAction(cmd, batch)
}

func (a *app) powerCommand(power atlasv1.PowerState, verb, short string) *cobra.Command {
	cmd := vmCommand(short)
	return a.changeCommand(cmd, verb, a.disruptiveBatch(cmd), func(ctx context.Context, c *client.Client, name string) error {
		_, err := patchSpec(ctx, client.VirtualMachines(c), name, atlasv1.VirtualMachineSpec{Power: power})
		return err
	})
}

func (a *app) startCommand() *cobra.Command {
	cmd := vmCommand("Start a VM that is stopped or paused, or whose guest powered itself off")
	return a.changeCommand(cmd, "start", resource.Batch{}, func(ctx context.Context, c *client.Client, name string) error {
		_, err := client.VirtualMachines(c).Modify(ctx, name, func(vm *atlasv1.VirtualMachine) error {
			if poweredItselfOff(vm) {
				vm.Spec.Restarts++
			}
			vm.Spec.Power = atlasv1.PowerRunning
			return nil
		})
		return err
	})
}

// poweredItselfOff reports whether vm is stopped although it should run, and no start is under way.
func poweredItselfOff(vm *atlasv1.VirtualMachine) bool {
	s := vm.Status
	ready := meta.FindCondition(s.Conditions, meta.ConditionReady)
	settled := ready != nil && ready.Reason != meta.ReasonReconciling
	upToDate := s.ObservedGeneration >= vm.Metadata.Generation && s.Restarts >= vm.Spec.Restarts
	return vm.Spec.Power == atlasv1.PowerRunning && s.State == atlasv1.StateStopped && settled && upToDate
}

func (a *app) restartCommand() *cobra.Command {
	cmd := vmCommand("Shut a VM down and boot it again")
	return a.changeCommand(cmd, "restart", a.disruptiveBatch(cmd), func(ctx context.Context, c *client.Client, name string) error {
		_, err := client.VirtualMachines(c).Modify(ctx, name, func(vm *atlasv1.VirtualMachine) error {
			if vm.Spec.Power != atlasv1.PowerRunning {
				return fmt.Errorf("cannot restart VM %s, which is %s; use 'freehold start vm %[1]s'", name, vm.Spec.Power)
			}
			vm.Spec.Restarts++
			return nil
		})
		return err
	})
}

func (a *app) resizeCommand() *cobra.Command {
	cmd := vmCommand("Change the CPUs, memory or disk of a VM")
	cmd.Long = "Change the size of a VM. A disk grows while the guest runs, and cannot shrink. CPUs and memory\n" +
		"change at the next start. If the VM no longer fits on its host, it moves to another."
	cmd.Example = "  freehold resize vm web --memory 4Gi --disk 40Gi --wait"
	var size atlasv1.Resources
	resourceFlags(cmd, &size)
	wait := a.waitFlags(cmd, "wait until the host has accepted the size")
	cmd.PreRunE = func(*cobra.Command, []string) error {
		if size == (atlasv1.Resources{}) {
			return cmdutil.Usagef("--cpus, --memory or --disk is required")
		}
		return nil
	}
	batch := a.disruptiveBatch(cmd)
	batch.Request = func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		before, err := client.VirtualMachines(c).Get(ctx, t.Name)
		if err != nil {
			return nil, err
		}
		vm, err := patchSpec(ctx, client.VirtualMachines(c), t.Name, size)
		if err != nil {
			return nil, err
		}
		if before.Spec.Resources == vm.Spec.Resources {
			a.Printf("%s unchanged\n", t)
		} else {
			a.Printf("%s resize requested\n", t)
		}
		return func() error { return wait.forChange(ctx, t) }, nil
	}
	return a.BatchAction(cmd, batch)
}

func (a *app) migrateCommand() *cobra.Command {
	cmd := vmCommand("Move a VM to another host, or its boot disk to a shared storage pool")
	cmd.Long = "Move a VM to another host. It keeps its addresses. To cancel, delete the migration.\n\n" +
		"With --storage-pool, move its local boot disk to a shared pool instead. The VM must be stopped and have\n" +
		"no snapshots. The disk cannot move back; to cancel the copy, name the previous pool."
	cmd.Example = "  freehold migrate vm web --wait\n  freehold migrate vm web --to h2 --mode cold\n  freehold migrate vm web --storage-pool ceph --wait"
	var in atlasv1.Migration
	a.nameFlag(cmd, &in.Spec.Host, "to", "Host", "destination; default: the best host that the VM fits on")
	cmd.Flags().StringVar(&in.Spec.Mode, "mode", "", "live keeps the guest running, cold reboots it, and auto reboots it only if it cannot move live; default: live")
	cmdutil.CompleteFlag(cmd, "mode", atlasv1.MigrationAuto, atlasv1.MigrationLive, atlasv1.MigrationCold)
	var pool string
	a.nameFlag(cmd, &pool, "storage-pool", "StoragePool", "storage pool to move the boot disk to; the VM stays on its host")
	cmd.PreRunE = func(*cobra.Command, []string) error {
		switch {
		case cmd.Flags().Changed("storage-pool") && pool == "":
			return cmdutil.Usagef("--storage-pool must not be empty")
		case pool != "" && (in.Spec.Host != "" || in.Spec.Mode != ""):
			return cmdutil.Usagef("--storage-pool cannot be combined with --to or --mode")
		}
		return nil
	}
	wait := a.waitFlags(cmd, "show progress until the migration ends")
	batch := a.disruptiveBatch(cmd)
	batch.Request = func(ctx context.Context, c *client.Client, vm resource.Target) (resource.Await, error) {
		if pool != "" {
			if _, err := patchSpec(ctx, client.VirtualMachines(c), vm.Name, atlasv1.VirtualMachineSpec{StoragePool: pool}); err != nil {
				return nil, err
			}
			a.Printf("%s move requested\n", vm)
			return func() error { return wait.forDiskMove(ctx, c, vm, pool) }, nil
		}
		in.Spec.VirtualMachine = vm.Name
		created, err := client.Migrations(c).Create(ctx, &in)
		if err != nil {
			return nil, err
		}
		t, err := a.Resolve(ctx, "Migration", created.Metadata.Name, nil)
		if err != nil {
			return nil, err
		}
		a.Printf("%s created\n", t)
		if !wait.enabled {
			return nil, nil
		}
		return func() error { return wait.forMigration(ctx, t, vm) }, nil
	}
	return a.BatchAction(cmd, batch)
}

// forDiskMove waits until the boot disk of the VM t is in pool. It does nothing without --wait.
func (w *waiter) forDiskMove(ctx context.Context, c *client.Client, t resource.Target, pool string) error {
	if !w.enabled {
		return nil
	}
	if err := w.until(ctx, t, resource.Ready, nil); err != nil {
		return err
	}
	vm, err := client.VirtualMachines(c).Get(ctx, t.Name)
	if err != nil {
		return err
	}
	if actual := cmp.Or(vm.Spec.StoragePool, atlasv1.DefaultStoragePool); actual != pool {
		return fmt.Errorf("the boot disk of %s has ended up in storage pool %s instead", t, actual)
	}
	w.Printf("%s has its boot disk in storage pool %s\n", t, pool)
	return nil
}

// forMigration waits until the migration t of vm ends, and prints its result.
func (w *waiter) forMigration(ctx context.Context, t, vm resource.Target) error {
	var s atlasv1.MigrationStatus
	if err := w.until(ctx, t, resource.Ready, &s); err != nil {
		return err
	}
	how := s.Mode
	if s.DowntimeMS > 0 {
		how += fmt.Sprintf(", downtime %d ms", s.DowntimeMS)
	}
	w.Printf("%s moved from %s to %s (%s)\n", vm, s.Source, s.Destination, how)
	if live := meta.FindCondition(s.Conditions, atlasv1.ConditionLive); live != nil && live.Status == meta.ConditionFalse {
		w.Notef("Warning: %s\n", live.Message)
	}
	return nil
}

func (a *app) consoleCommand() *cobra.Command {
	var graphical bool
	cmd := &cobra.Command{
		Use:   "console VM",
		Short: "Attach to the serial console of a VM",
		Long: `Attach to the serial console of a VM and show its recent output. Press Ctrl-] to detach.

The end of piped input does not detach. For a shell, or to run a command, use 'freehold ssh'.
The VM's screen is in the web console; --graphical prints its URL.`,
		Example:           "  freehold console web\n  freehold console web --graphical",
		ValidArgsFunction: a.CompleteNames("VirtualMachine", nil),
	}
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, args []string) error {
		args = cmdutil.TrimKind("vm", args, 1)
		args = cmdutil.TrimKind("virtual-machine", args, 1)
		if err := cmdutil.ExactArgs("VM")(cmd, args); err != nil {
			return err
		}
		if graphical {
			return a.printScreenURL(ctx, c, args[0])
		}
		conn, err := c.OpenConsole(ctx, args[0], metalv1.ConsoleTTY)
		if err != nil {
			return err
		}
		if _, ok := ui.Terminal(a.In); ok {
			a.Notef("Connected to %s. Press Ctrl-] to detach.\n", args[0])
			defer a.Notef("\n")
		}
		if err := metal.AttachTerminal(ctx, conn, a.In, a.Out); err != nil {
			return fmt.Errorf("console of %s: %w", args[0], err)
		}
		return ctx.Err()
	})
	cmd.Flags().BoolVar(&graphical, "graphical", false, "print the URL of the VM's screen instead")
	return cmd
}

func (a *app) printScreenURL(ctx context.Context, c *client.Client, name string) error {
	vm, err := client.VirtualMachines(c).Get(ctx, name)
	if err != nil {
		return err
	}
	if vm.Status.Hardware.Display == atlasv1.DisplayNone {
		return fmt.Errorf("VM %s has no display; set spec.hardware.display to vga and restart it", name)
	}
	_, err = fmt.Fprintf(a.Out, "%s/ui/virtual-machines/%s?tab=screen\n", c.Server(), name)
	return err
}
