package atlas

import (
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/ui"
)

func (a *app) createNetworkCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "network NAME --bridge BRIDGE",
		Short: "Connect VMs to a LAN through a bridge of the hosts",
		Long: `Define a bridged network, which requires the admin role. Create the bridge on the hosts first.
Firewalls and rate limits do not apply to the network's traffic.

A routed network, which 'create vm --network' names, need not be created.`,
		Example: "  freehold create network lan --bridge br0 --wait\n  freehold create network iot --bridge br0 --vlan 30",
	}
	var in atlasv1.Network
	cmd.Flags().StringVar(&in.Spec.Bridge, "bridge", "", "name of the Linux bridge, which is the same on each host")
	cmd.Flags().IntVar(&in.Spec.VLAN, "vlan", 0, "VLAN from 1 to 4094; the bridge must filter VLANs")
	_ = cmd.MarkFlagRequired("bridge")
	return createAction(cmd, a.waitFlags(cmd, "wait until a host can provide the network"), client.Networks, &in)
}

// parseNIC parses NETWORK[,model=MODEL][,mac=MAC].
func parseNIC(text string) (atlasv1.NIC, error) {
	parts := strings.Split(text, ",")
	nic := atlasv1.NIC{Network: parts[0]}
	for _, option := range parts[1:] {
		key, value, _ := strings.Cut(option, "=")
		switch {
		case key == "model" && value != "":
			nic.Model = value
		case key == "mac" && value != "":
			nic.MAC = value
		case key == "tag" || key == "vlan" || key == "bridge":
			return nic, fmt.Errorf("%q belongs to the network; see 'freehold create network --help'", option)
		default:
			return nic, fmt.Errorf("%q is neither model=MODEL nor mac=MAC", option)
		}
	}
	return nic, nil
}

func (a *app) attachNICCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "nic VM --network NETWORK",
		Short:   "Give a VM another interface on a bridged network, from its next start",
		Example: "  freehold attach nic home --network iot",
	}
	var nic atlasv1.NIC
	a.nameFlag(cmd, &nic.Network, "network", "Network", "bridged network")
	_ = cmd.MarkFlagRequired("network")
	cmd.Flags().StringVar(&nic.Model, "model", "", "virtio or e1000; default: that of the VM's hardware")
	cmdutil.CompleteFlag(cmd, "model", "virtio", "e1000")
	cmd.Flags().StringVar(&nic.MAC, "mac", "", "MAC address; default: chosen by the server")
	return a.deviceCommand(cmd, "interface attachment", func(vm *atlasv1.VirtualMachine) error {
		vm.Spec.NICs = append(vm.Spec.NICs, nic)
		return nil
	})
}

func (a *app) detachNICCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "nic VM --network NETWORK | --mac MAC",
		Short:   "Remove a bridged interface from a VM, at its next start",
		Example: "  freehold detach nic home --network iot",
	}
	var network, mac string
	a.nameFlag(cmd, &network, "network", "Network", "network of the interface")
	cmd.Flags().StringVar(&mac, "mac", "", "MAC address of the interface")
	cmd.MarkFlagsOneRequired("network", "mac")
	cmd.MarkFlagsMutuallyExclusive("network", "mac")
	return a.deviceCommand(cmd, "interface detachment", func(vm *atlasv1.VirtualMachine) error {
		matches := func(nic atlasv1.NICStatus) bool { return nic.Network == network || strings.EqualFold(nic.MAC, mac) }
		nics := vm.Status.NICs
		i := slices.IndexFunc(nics, matches)
		switch {
		case len(nics) != len(vm.Spec.NICs):
			return fmt.Errorf("the interfaces of VM %s are being changed; try again", vm.Metadata.Name)
		case i < 0:
			return fmt.Errorf("VM %s has no such interface; see 'freehold describe vm %[1]s'", vm.Metadata.Name)
		case slices.ContainsFunc(nics[i+1:], matches):
			return fmt.Errorf("VM %s has several interfaces on network %s; choose one with --mac", vm.Metadata.Name, network)
		}
		// Only their addresses tell the server which of the interfaces on this network remain.
		for j, nic := range nics {
			if nic.Network == nics[i].Network {
				vm.Spec.NICs[j].MAC = nic.MAC
			}
		}
		vm.Spec.NICs = slices.Delete(vm.Spec.NICs, i, i+1)
		return nil
	})
}

// bridgedAddresses returns the addresses that a guest claims to have on its bridged interfaces.
func bridgedAddresses(s *atlasv1.VirtualMachineStatus) (addresses []netip.Addr) {
	for _, nic := range s.NICs {
		addresses = append(addresses, nic.Addresses...)
	}
	return addresses
}

const reportedAddresses = "ADDRESSES (REPORTED BY THE GUEST)"

func formatAddresses(nic atlasv1.NICStatus) string {
	var texts []string
	for _, address := range nic.Addresses {
		texts = append(texts, address.String())
	}
	return strings.Join(texts, ", ")
}

func describeNICs(d *ui.Description, vm *meta.Object) error {
	var status atlasv1.VirtualMachineStatus
	if err := json.Unmarshal(vm.Status, &status); err != nil {
		return fmt.Errorf("decode the status: %w", err)
	}
	var rows [][]string
	for _, nic := range status.NICs {
		rows = append(rows, []string{nic.Network, nic.MAC, formatAddresses(nic)})
	}
	if len(rows) > 0 {
		d.Table("Bridged interfaces", []string{"NETWORK", "MAC", reportedAddresses}, rows)
	}
	return nil
}

func describeNetwork(ctx context.Context, c *client.Client, d *ui.Description, network *meta.Object) error {
	vms, err := client.VirtualMachines(c).List(ctx, client.ListOptions{})
	if err != nil {
		return fmt.Errorf("list VMs: %w", err)
	}
	var rows [][]string
	for _, vm := range vms.Items {
		for _, nic := range vm.Status.NICs {
			if nic.Network == network.Metadata.Name {
				rows = append(rows, []string{vm.Metadata.Name, vm.Status.Host, nic.MAC, formatAddresses(nic)})
			}
		}
	}
	d.Table("Interfaces", []string{"VM", "HOST", "MAC", reportedAddresses}, rows)
	return nil
}
