package atlas

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

func (a *app) createHostTokenCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "host-token [NAME]",
		Short: "Print the command with which a host joins",
		Long: "Create a single-use token and print the command with which a host joins. The host inherits the\n" +
			"token's labels. The token is not shown again.",
		Example: "  freehold create host-token --labels rack=b\n  freehold create host-token --ttl 1h -o jsonpath={.status.token}",
		Args:    cmdutil.MaxArgs(1),
	}
	var in atlasv1.HostToken
	labelsFlag(cmd, &in.Metadata.Labels)
	ttl := cmd.Flags().Duration("ttl", 0, "lifetime of the token; default: 24h")
	creator := a.TokenCreatorFlags(cmd)
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if cmd.Flags().Changed("ttl") {
			if *ttl <= 0 {
				return cmdutil.Usagef("--ttl must be positive")
			}
			in.Spec.ExpiresAt = a.Now().Add(*ttl).UTC()
		}
		server, trust, notes, err := a.RemoteAccess("host")
		if err != nil {
			return err
		}
		in.Metadata.Name = t.Name
		if creator.DryRun() {
			return creator.Preview(ctx, t, &in)
		}
		token, err := client.HostTokens(c).Create(ctx, &in)
		if err != nil {
			return err
		}
		if creator.Output.Structured() {
			return creator.Output.Print(token)
		}
		t.Name = token.Metadata.Name
		remaining := token.Spec.ExpiresAt.Sub(a.Now())
		if remaining > 2*time.Minute {
			remaining = remaining.Round(time.Minute)
		}
		// Only the command goes to standard output, so that it can be piped to a shell.
		a.Notef("%s created. Run this on the host as root within %s, and then 'systemctl enable --now metald':\n\n", t, ui.Age(remaining))
		a.Printf("metald join --server %s --token %s%s\n", server, token.Status.Token, trust)
		a.Notef("%s", notes)
		return nil
	})
}

func (a *app) cordonCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "host NAME", Short: "Place no further VMs on a host; its VMs keep running"}
	request := func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		return nil, a.patchHost(ctx, c, t, "cordoned", map[string]bool{"unschedulable": true})
	}
	return a.BatchAction(cmd, resource.Batch{Request: request})
}

func (a *app) uncordonCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "host NAME", Short: "Let a host take VMs again, and end its drain"}
	request := func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		return nil, a.patchHost(ctx, c, t, "uncordoned", map[string]bool{"unschedulable": false, "drain": false})
	}
	return a.BatchAction(cmd, resource.Batch{Request: request})
}

func (a *app) drainCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "host NAME",
		Short: "Move all VMs off a host",
		Long: "Move all VMs and volumes to other hosts, and place no further VMs on this one. A VM that cannot move live\n" +
			"waits for you to allow its reboot. The drain lasts until 'freehold uncordon host NAME'.",
		Example: "  freehold drain host h2 --wait",
	}
	allowReboot := cmd.Flags().Bool("allow-reboot", false, "reboot the VMs that cannot move live, except those of tenants")
	wait := a.waitFlags(cmd, "wait until the host has no VMs")
	request := func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		spec := map[string]bool{"drain": true, "allowReboot": *allowReboot}
		if err := a.patchHost(ctx, c, t, "is draining", spec); err != nil || !wait.enabled {
			return nil, err
		}
		return func() error {
			if err := wait.until(ctx, t, drained, nil); err != nil {
				return err
			}
			a.Printf("%s drained\n", t)
			return nil
		}, nil
	}
	return a.BatchAction(cmd, resource.Batch{Disruptive: true, Before: cordonFirst, Request: request})
}

func (a *app) patchHost(ctx context.Context, c *client.Client, t resource.Target, outcome string, spec map[string]bool) error {
	_, err := patchSpec(ctx, client.Hosts(c), t.Name, spec)
	if err != nil {
		return err
	}
	a.Printf("%s %s\n", t, outcome)
	return nil
}

// cordonFirst keeps the drain of one host from moving anything to another that is about to be drained.
func cordonFirst(ctx context.Context, c *client.Client, targets []resource.Target) error {
	for _, t := range targets[1:] {
		// The drain reports a missing host.
		if _, err := patchSpec(ctx, client.Hosts(c), t.Name, map[string]bool{"unschedulable": true}); err != nil && !client.IsNotFound(err) {
			return fmt.Errorf("cordon %s: %w", t, err)
		}
	}
	return nil
}
