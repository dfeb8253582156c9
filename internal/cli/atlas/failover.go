package atlas

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

const failoverUsage = "start the VM on another host if its own is lost; all its disks must be in shared storage pools"

func (a *app) setVMCommand() *cobra.Command {
	cmd := vmCommand("Turn the failover of a VM on or off")
	cmd.Use = "vm NAME --failover[=false]"
	cmd.Long = `Turn the failover of a VM on or off. This needs no restart, and also works after the VM's host has failed.
'freehold status' shows whether the other hosts have room.`
	cmd.Example = "  freehold set vm db --failover\n  freehold set vm db --failover=false"
	failover := cmd.Flags().Bool("failover", false, failoverUsage)
	_ = cmd.MarkFlagRequired("failover")
	request := func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		if _, err := patchSpec(ctx, client.VirtualMachines(c), t.Name, map[string]bool{"failover": *failover}); err != nil {
			return nil, err
		}
		state := "off"
		if *failover {
			state = "on"
		}
		a.Printf("%s has failover turned %s\n", t, state)
		return nil, nil
	}
	cmd.PreRunE = func(_ *cobra.Command, names []string) error {
		if slices.Contains(names, "false") { // it would be taken for the name of another VM
			return errors.New("to turn failover off, write --failover=false")
		}
		return nil
	}
	return a.BatchAction(cmd, resource.Batch{Request: request})
}

func (a *app) describeHost(ctx context.Context, c *client.Client, d *ui.Description, host *meta.Object) error {
	if err := a.describeRelated("status.host", "VirtualMachine", "Volume")(ctx, c, d, host); err != nil {
		return err
	}
	plan, err := c.FailoverPlan(ctx, host.Metadata.Name)
	if err != nil {
		return fmt.Errorf("get the failover plan of host %s: %w", host.Metadata.Name, err)
	}
	var rows [][]string
	for _, loss := range plan.Hosts {
		for _, vm := range loss.AtRisk {
			rows = append(rows, []string{vm.Name, "stays down: " + vm.Message})
		}
		for _, vm := range loss.Protected {
			rows = append(rows, []string{vm.Name, "starts on " + vm.Destination})
		}
		for _, name := range loss.Unprotected {
			rows = append(rows, []string{name, "stays down: failover is off"})
		}
	}
	if len(rows) > 0 {
		d.Table("If this host is lost", []string{"VM", "OUTCOME"}, rows)
	}
	return nil
}
