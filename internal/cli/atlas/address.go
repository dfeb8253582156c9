package atlas

import (
	"context"
	"net/netip"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/resource"
)

func (a *app) createPoolCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "address-pool NAME --range RANGE...",
		Short:   "Create a pool of LAN addresses for VMs",
		Long:    "Create a pool of addresses on the hosts' LAN. Nothing else, such as a DHCP server, may assign them.",
		Example: "  freehold create address-pool lan --range 192.0.2.100-192.0.2.199 --range 192.0.2.64/28",
	}
	var in atlasv1.AddressPool
	cmd.Flags().StringSliceVar(&in.Spec.Ranges, "range", nil, "an IPv4 address, FIRST-LAST or a prefix; may be repeated")
	cmd.Flags().BoolVar(&in.Spec.Default, "default", false, "use this pool for VMs that name none; the only pool is always the default")
	labelsFlag(cmd, &in.Metadata.Labels)
	_ = cmd.MarkFlagRequired("range")
	creator := a.CreatorFlags(cmd)
	return creator.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		in.Metadata.Name = t.Name
		if creator.DryRun() {
			return creator.Preview(ctx, t, &in)
		}
		_, err := client.AddressPools(c).Create(ctx, &in)
		if err != nil {
			return err
		}
		a.Printf("%s created\n", t)
		return nil
	})
}

func (a *app) createReservedAddressCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "reserved-address NAME",
		Short:   "Reserve a public address that outlives its VM",
		Example: "  freehold create reserved-address www --address 192.0.2.100\n  freehold create vm web --image debian-13 --reserved-address www",
	}
	var in atlasv1.ReservedAddress
	a.nameFlag(cmd, &in.Spec.AddressPool, "address-pool", "AddressPool", "pool to take the address from; default: the default pool")
	cmd.Flags().Func("address", "the `address` to reserve; default: any free one", func(text string) (err error) {
		in.Spec.Address, err = netip.ParseAddr(text)
		return err
	})
	labelsFlag(cmd, &in.Metadata.Labels)
	creator := a.CreatorFlags(cmd)
	return creator.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		in.Metadata.Name = t.Name
		if creator.DryRun() {
			return creator.Preview(ctx, t, &in)
		}
		created, err := client.ReservedAddresses(c).Create(ctx, &in)
		if err != nil {
			return err
		}
		a.Printf("%s created: %s\n", t, created.Spec.Address)
		return nil
	})
}
