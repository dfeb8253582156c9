package atlas

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/ui"
)

const rotationPollInterval = 500 * time.Millisecond

var rotationSteps = map[atlasv1.CAPhase]string{
	atlasv1.CATrusting:  "Step 1 of 3: hosts trust the new CA",
	atlasv1.CAReissuing: "Step 2 of 3: hosts get certificates from the new CA",
	atlasv1.CARetiring:  "Step 3 of 3: hosts drop the old CA",
	atlasv1.CAComplete:  "Complete",
}

func (a *app) rotateRegionCACommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "region-ca",
		Short: "Replace the CA with which the server and the VM hosts authenticate each other",
		Long: `Replace the regional CA, because a backup of the server has leaked or because the CA will expire. VMs keep running.
If a rotation is in progress, the command continues it instead of starting another.
Back the server up afterward: if you restore an earlier backup, every host has to join again.`,
		Example: "  freehold rotate region-ca --wait\n  freehold rotate region-ca --skip-offline --wait\n  freehold rotate region-ca --status",
		Args:    cmdutil.MaxArgs(0),
	}
	var (
		options      atlasv1.CARotationOptions
		wait, status bool
		timeout      time.Duration
	)
	cmd.Flags().BoolVar(&options.SkipOffline, "skip-offline", false, "finish without the hosts that are offline; they trust the old CA until they return")
	cmd.Flags().BoolVar(&options.InterruptTransfers, "interrupt-transfers", false, "interrupt migrations and volume moves that began under the old CA")
	cmd.Flags().BoolVar(&status, "status", false, "only show the CA and the progress of its rotation")
	cmdutil.WaitFlags(cmd, &wait, &timeout, false, "wait until the hosts refuse the old CA")
	for _, name := range []string{"skip-offline", "interrupt-transfers", "wait"} {
		cmd.MarkFlagsMutuallyExclusive("status", name)
	}
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, _ []string) error {
		before, err := c.RegionCA(ctx)
		if err != nil {
			return err
		}
		if status {
			a.Printf("%s", describeRegionCA(before, a.Now()))
			return nil
		}
		ca, err := c.RotateRegionCA(ctx, options)
		if err != nil {
			return err
		}
		if before.Rotation.InProgress() && before.Rotation.StartedAt.Equal(ca.Rotation.StartedAt) {
			a.Printf("Continuing the rotation that began at %s. If a later backup has leaked, rotate again afterward.\n",
				ca.Rotation.StartedAt.Format(time.RFC3339))
		} else {
			a.Printf("Rotating the regional CA.\n")
		}
		if !wait {
			a.Printf("To see its progress:  freehold rotate region-ca --status\n")
			return nil
		}
		ctx, cancel := cmdutil.WithTimeout(ctx, timeout)
		defer cancel()
		if err := a.awaitRotation(ctx, c, ca); err != nil {
			return fmt.Errorf("wait for the rotation: %w; see 'freehold rotate region-ca --status', since the server continues it", err)
		}
		return nil
	})
	return cmd
}

// awaitRotation prints each step and each obstacle once, until the rotation in ca is complete.
func (a *app) awaitRotation(ctx context.Context, c *client.Client, ca *atlasv1.RegionCA) error {
	printed := map[string]bool{}
	printOnce := func(line string) {
		if !printed[line] {
			printed[line] = true
			a.Printf("%s\n", line)
		}
	}
	warn := a.RetryWarner()
	for ca.Rotation.InProgress() {
		printOnce(rotationSteps[ca.Rotation.Phase])
		for _, host := range ca.Pending {
			if host.Message != "" && !host.Skipped {
				printOnce(fmt.Sprintf("  Waiting for host %s: %s", host.Name, host.Message))
			}
		}
		if err := cmdutil.Sleep(ctx, rotationPollInterval); err != nil {
			return err
		}
		switch next, err := c.RegionCA(ctx); {
		case err == nil && next.Rotation == nil:
			return errors.New("the server has no record of it, so its database was replaced")
		case err == nil:
			ca = next
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case client.IsTransient(err):
			warn(err)
		default:
			return err
		}
	}
	for _, host := range ca.Pending {
		a.Notef("Warning: skipped host %s: %s\n", host.Name, cmp.Or(host.Message, "it is catching up"))
	}
	a.Printf("The regional CA is now %s, valid until %s.\n", ca.Fingerprint, ca.ExpiresAt.Format(time.DateOnly))
	a.Printf("Back the server up now: with an earlier backup, every host would have to join again.\n")
	return nil
}

func describeRegionCA(ca *atlasv1.RegionCA, now time.Time) string {
	d := &ui.Description{Now: now}
	d.Field("Fingerprint", ca.Fingerprint)
	d.Field("Expires", ca.ExpiresAt.Format(time.DateOnly))
	if ca.Warning != "" {
		d.Field("Warning", ca.Warning)
	}
	if ca.Rotation != nil {
		d.Field("Rotation", rotationSteps[ca.Rotation.Phase])
		d.Time("Started", ca.Rotation.StartedAt)
	}
	var rows [][]string
	for _, host := range ca.Pending {
		state := "awaited"
		if host.Skipped {
			state = "skipped"
		}
		rows = append(rows, []string{host.Name, state, host.Message})
	}
	if len(rows) > 0 {
		d.Table("Hosts that are behind", []string{"NAME", "STATE", "MESSAGE"}, rows)
	}
	return d.String()
}
