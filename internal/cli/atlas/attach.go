package atlas

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

const createPoolHint = "freehold create address-pool lan --range FIRST-LAST"

// addressCommand sets up the "address" subcommand of a verb, whose argument is a VM.
func (a *app) addressCommand(cmd *cobra.Command, verb string, change func(context.Context, *client.Client, *waiter, *atlasv1.VirtualMachine) error) *cobra.Command {
	cmd.Use = "address VM"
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
		if err := change(ctx, c, wait, vm); err != nil {
			return err
		}
		a.Printf("%s address %s requested\n", t, verb)
		return wait.forVM(ctx, t)
	})
	return cmd
}

func (a *app) attachCommand() *cobra.Command {
	cmd := &cobra.Command{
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
	return a.addressCommand(cmd, "attachment", func(ctx context.Context, c *client.Client, wait *waiter, vm *atlasv1.VirtualMachine) (err error) {
		switch {
		case from != "":
			return wait.moveAddress(ctx, c, from, vm)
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

func (a *app) detachCommand() *cobra.Command {
	cmd := &cobra.Command{
		Short: "Take a VM's public address away, without a restart",
		Long: `Take a VM's public address away, which ends the connections that use it. Once the host has dropped it,
an address from a pool returns to the pool. A reserved address stays reserved.`,
		Example: "  freehold detach address web --wait",
	}
	return a.addressCommand(cmd, "detachment", func(ctx context.Context, c *client.Client, _ *waiter, vm *atlasv1.VirtualMachine) error {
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

// checkMove returns why the address of from cannot move to another VM. The server would refuse that only
// after from has lost its address.
func checkMove(from, to *atlasv1.VirtualMachine) error {
	name := to.Metadata.Name
	switch state := to.Status.State; {
	case from.Metadata.Name == name:
		return cmdutil.Usagef("--from must name another VM")
	case !wantsAddress(from) || !from.Status.PublicIPv4.IsValid():
		return fmt.Errorf("VM %s has no public address", from.Metadata.Name)
	case to.Metadata.Labels[cloudv1.LabelTenant] != "":
		return fmt.Errorf("VM %s belongs to a tenant, so its address cannot be changed", name)
	case to.Spec.Network.Egress != "uplink":
		return fmt.Errorf("spec.network.egress of VM %s must be uplink for a public address", name)
	case to.Metadata.DeletionTimestamp != nil:
		return fmt.Errorf("VM %s is being deleted", name)
	case state != atlasv1.StateRunning && state != atlasv1.StatePaused && state != atlasv1.StateStopped:
		return fmt.Errorf("VM %s cannot take the address in the state %q; see 'freehold describe vm %[1]s'", name, state)
	}
	return nil
}

// moveAddress gives the address of the VM named source to another VM.
func (w *waiter) moveAddress(ctx context.Context, c *client.Client, source string, to *atlasv1.VirtualMachine) error {
	from, err := client.VirtualMachines(c).Get(ctx, source)
	if err != nil {
		return fmt.Errorf("--from: %w", err)
	}
	if err := checkMove(from, to); err != nil {
		return err
	}
	if err := setAddress(ctx, c, source, atlasv1.NoAddressPool, ""); err != nil {
		return fmt.Errorf("detach the address of VM %s: %w", source, err)
	}
	reserved := from.Spec.Network.ReservedAddress
	if reserved == "" {
		reserved = "ip-" + strings.ReplaceAll(from.Status.PublicIPv4.String(), ".", "-")
		if err := w.reserveDetached(ctx, c, from, reserved); err != nil {
			w.Notef("VM %s gives up its address. Once it has, finish the move:\n  freehold create reserved-address %s --address %s\n"+
				"  freehold attach address %s --reserved-address %[2]s\n", source, reserved, from.Status.PublicIPv4, to.Metadata.Name)
			return err
		}
	}
	err = setAddress(ctx, c, to.Metadata.Name, "", reserved)
	if err != nil && setAddress(context.WithoutCancel(ctx), c, source, "", reserved) != nil {
		w.Notef("VM %s gives up its address. To undo that:\n  freehold attach address %[1]s --reserved-address %s\n", source, reserved)
	}
	return err
}

// reserveDetached waits until the address that vm had is free, and reserves it.
func (w *waiter) reserveDetached(ctx context.Context, c *client.Client, vm *atlasv1.VirtualMachine, name string) error {
	t, err := w.Resolve(ctx, "vm", vm.Metadata.Name, nil)
	if err != nil {
		return err
	}
	ctx, cancel := cmdutil.WithTimeout(ctx, w.timeout)
	defer cancel()
	reason := fmt.Sprintf("waiting for host %s to drop %s", vm.Status.Host, vm.Status.PublicIPv4)
	w.Notef("%s\n", reason)
	err = w.WaitUntil(ctx, t, func(o *meta.Object) (bool, string, error) {
		var s atlasv1.VirtualMachineStatus
		err := json.Unmarshal(o.Status, &s)
		return err == nil && !s.PublicIPv4.IsValid() && len(s.ReleasingIPv4) == 0, reason, err
	})
	if err != nil {
		return fmt.Errorf("wait for %s: %w", t, err)
	}
	in := &atlasv1.ReservedAddress{Metadata: meta.Metadata{Name: name}, Spec: atlasv1.ReservedAddressSpec{Address: vm.Status.PublicIPv4}}
	if _, err := client.ReservedAddresses(c).Create(ctx, in); err != nil {
		return fmt.Errorf("reserve %s: %w", in.Spec.Address, err)
	}
	w.Printf("reserved-address/%s created: %s\n", name, in.Spec.Address)
	return nil
}

// noteNoAddress says how to give a new VM an address, if it lacks one because there is no pool.
func (a *app) noteNoAddress(requested, created *atlasv1.VirtualMachine) {
	if requested.Spec.Network.AddressPool != "" || requested.Spec.Snapshot != "" || wantsAddress(created) {
		return
	}
	a.Notef("The VM has no address on the LAN, because there is no address pool. To give it one:\n  %s\n  freehold attach address %s\n",
		createPoolHint, created.Metadata.Name)
}
