package cloud

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/ui"
)

func (a *app) discoverCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "discover CIDR",
		Short: "Scan a network and register machines in maintenance mode",
		Long: `Scan a network of at most 4096 addresses (a /20) for Talos machines in maintenance mode, and register
the new ones. They remain unassigned until a node group claims them.`,
		Example: "  freehold discover 10.0.0.0/24 --labels rack=4",
		Args:    cmdutil.ExactArgs("CIDR"),
	}
	output := a.OutputFlags(cmd)
	machineLabels := cmd.Flags().StringToString("labels", nil, "labels for the new machines, as KEY=VALUE")
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, args []string) error {
		screen := ui.NewScreen(a.Err, a.Getenv)
		found := 0
		result, err := c.Discover(ctx, cloudv1.DiscoveryRequest{CIDR: args[0], Labels: *machineLabels}, func(e cloudv1.DiscoveryEvent) {
			if e.Type == cloudv1.DiscoveryFound {
				found++
			}
			screen.Draw([]string{fmt.Sprintf("%s: scanned %d of %d addresses, found %s", args[0], e.Scanned, e.Total, ui.Count(found, "machine"))})
		})
		screen.Draw(nil)
		if err != nil {
			return err
		}
		if n := len(result.Configured); n > 0 {
			a.Notef("Skipped %s: %s\n", ui.Count(n, "already configured machine"), strings.Join(result.Configured, ", "))
		}
		var rows []cmdutil.Row
		for i := range result.Items {
			rows = append(rows, discoveredRow(&result.Items[i]))
		}
		header := []string{"NAME", "ID", "CPU", "MEMORY", "DISK", "TALOS", "NEW"}
		return output.PrintRows(cmdutil.Row{Name: "machines in maintenance mode", Cells: header}, rows)
	})
	return cmd
}

func discoveredRow(d *cloudv1.Discovered) cmdutil.Row {
	m := &d.Machine
	var cores, memory int
	var disk int64
	for _, p := range m.Status.Hardware.Processors {
		cores += p.CoreCount
	}
	for _, module := range m.Status.Hardware.MemoryModules {
		memory += module.SizeMB
	}
	for _, device := range m.Status.Hardware.BlockDevices {
		disk += device.Size
	}
	return cmdutil.Row{Name: "machine/" + m.Metadata.Name, Value: d, Cells: []string{
		m.Status.DisplayName, m.Metadata.Name, strconv.Itoa(cores), fmt.Sprintf("%dMi", memory), fmt.Sprintf("%dGi", disk>>30),
		m.Status.TalosVersion, ui.Bool(d.New),
	}}
}
