package atlas

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

const createPoolHint = "freehold create address-pool lan --range FIRST-LAST"

// partCommand sets up a subcommand that changes a part of a VM, such as its address. Its argument is the VM.
func (a *app) partCommand(cmd *cobra.Command, request string, change func(context.Context, *client.Client, *atlasv1.VirtualMachine) error) *cobra.Command {
	cmd.Args = cmdutil.ExactArgs("VM")
	cmd.ValidArgsFunction = a.CompleteNames("vm", nil)
	wait := a.waitFlags(cmd, "wait until the host has applied the change")
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, args []string) error {
		t, err := a.Resolve(ctx, "vm", args[0], nil)
		if err != nil {
			return err
		}
		vm, err := client.VirtualMachines(c).Get(ctx, t.Name)
		if err != nil {
			return err
		}
		if err := change(ctx, c, vm); err != nil {
			return err
		}
		a.Printf("%s %s requested\n", t, request)
		return wait.forChange(ctx, t)
	})
	return cmd
}

func (a *app) attachAddressCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "address VM",
		Short: "Give a VM a public address, without a restart",
		Long: `Give a VM a public address, without a restart. With a flag, it replaces the address that the VM has.
Without one, a VM that has none gets one from the default pool.`,
		Example: "  freehold attach address web --wait\n  freehold attach address web --reserved-address www\n  freehold attach address web-2 --from web",
	}
	var pool, reserved, from string
	a.nameFlag(cmd, &pool, "address-pool", "AddressPool", "pool to take the address from")
	a.nameFlag(cmd, &reserved, "reserved-address", "ReservedAddress", "reserved address to attach")
	a.nameFlag(cmd, &from, "from", "VirtualMachine", "VM whose address to move; an address from a pool becomes a reserved one")
	cmd.MarkFlagsMutuallyExclusive("address-pool", "reserved-address", "from")
	return a.partCommand(cmd, "address attachment", func(ctx context.Context, c *client.Client, vm *atlasv1.VirtualMachine) (err error) {
		switch {
		case from != "":
			return a.moveAddress(ctx, c, from, vm.Metadata.Name)
		case pool == atlasv1.NoAddressPool:
			return cmdutil.Usagef("--address-pool must name a pool; to remove the address, use 'freehold detach address'")
		case pool != "" || reserved != "":
		case wantsAddress(vm):
			return nil
		default:
			if pool, err = defaultPool(ctx, c); err != nil {
				return err
			}
		}
		return setAddress(ctx, c, vm.Metadata.Name, pool, reserved)
	})
}

func (a *app) detachAddressCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "address VM",
		Short: "Take a VM's public address away, without a restart",
		Long: `Take a VM's public address away, which ends the connections that use it. Once the host has dropped it,
an address from a pool returns to the pool. A reserved address stays reserved.`,
		Example: "  freehold detach address web --wait",
	}
	return a.partCommand(cmd, "address detachment", func(ctx context.Context, c *client.Client, vm *atlasv1.VirtualMachine) error {
		return setAddress(ctx, c, vm.Metadata.Name, atlasv1.NoAddressPool, "")
	})
}

func wantsAddress(vm *atlasv1.VirtualMachine) bool {
	return vm.Spec.Network.ReservedAddress != "" || vm.Spec.Network.AddressPool != atlasv1.NoAddressPool
}

func setAddress(ctx context.Context, c *client.Client, vm, pool, reserved string) error {
	network := map[string]string{"addressPool": pool, "reservedAddress": reserved}
	_, err := patchSpec(ctx, client.VirtualMachines(c), vm, map[string]any{"network": network})
	return err
}

func defaultPool(ctx context.Context, c *client.Client) (string, error) {
	list, err := client.AddressPools(c).List(ctx, client.ListOptions{})
	if err != nil {
		return "", fmt.Errorf("list address pools: %w", err)
	}
	pools := list.Items
	for _, pool := range pools {
		if pool.Spec.Default || len(pools) == 1 {
			return pool.Metadata.Name, nil
		}
	}
	if len(pools) == 0 {
		return "", errors.New("there is no address pool; create one with '" + createPoolHint + "'")
	}
	return "", errors.New("there are several address pools and no default; choose one with --address-pool")
}

func (a *app) moveAddress(ctx context.Context, c *client.Client, from, to string) error {
	if from == to {
		return cmdutil.Usagef("--from must name another VM")
	}
	moved, err := c.MoveAddress(ctx, from, to)
	if err != nil {
		return fmt.Errorf("move the address of VM %s: %w", from, err)
	}
	if moved.Created {
		a.Printf("reserved-address/%s created: %s\n", moved.ReservedAddress, moved.Address)
	}
	return nil
}

// noteNoAddress says how to give a new VM an address, if it lacks one because there is no pool.
func (a *app) noteNoAddress(requested, created *atlasv1.VirtualMachine) {
	isClone := requested.Spec.Snapshot != "" || requested.Spec.Backup != ""
	needsNone := len(created.Spec.NICs) > 0 || created.Spec.Network.Name == atlasv1.NoRoutedNetwork
	if requested.Spec.Network.AddressPool != "" || isClone || needsNone || wantsAddress(created) {
		return
	}
	a.Notef("The VM has no address on the LAN, because there is no address pool. To give it one:\n  %s\n  freehold attach address %s\n",
		createPoolHint, created.Metadata.Name)
}
