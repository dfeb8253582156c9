package cloud

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

type rotateOptions struct {
	scope                 cloudv1.RotationRequest
	adopt, withdraw, wait bool
	talosconfig           string
	timeout               time.Duration
}

func (a *app) rotateCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "tenant NAME",
		Aliases: tenantAliases(),
		Short:   "Replace a tenant's CAs, keys and tokens",
		Long: `Replace a tenant's CAs, keys and tokens, after a leak or before a CA expires. Earlier kubeconfigs and
talosconfigs are then refused. Pods that use the Kubernetes API restart, and every machine is drained and
rebooted, as in an upgrade. After a leak, rotate everything: either kind of credential gives access to the other.

If the credentials were rotated with talosctl, or after the backup that the server was restored from,
use --adopt to take over the ones that the cluster has.`,
		Example: "  freehold rotate tenant prod --wait\n  freehold rotate tenant --all\n  freehold rotate tenant prod --adopt --talosconfig talosconfig",
	}
	var o rotateOptions
	flags := cmd.Flags()
	flags.BoolVar(&o.scope.Talos, "talos", false, "replace the Talos CA but not the Kubernetes CA, so that kubeconfigs stay valid")
	flags.BoolVar(&o.scope.Kubernetes, "kubernetes", false, "replace the Kubernetes CA but not the Talos CA, so that talosconfigs stay valid")
	flags.BoolVar(&o.withdraw, "cancel", false, "cancel a rotation whose new credentials are not in use yet")
	flags.BoolVar(&o.adopt, "adopt", false, "take over the credentials that the cluster runs with, instead of generating new ones")
	flags.StringVar(&o.talosconfig, "talosconfig", "", "with --adopt, a talosconfig file of the cluster's new Talos CA, with the role os:admin")
	cmdutil.WaitFlags(cmd, &o.wait, &o.timeout, false, "wait until the tenant is ready again")
	o.timeout = 3 * time.Hour // Each machine takes several minutes.
	cmd.Flag("timeout").DefValue = o.timeout.String()
	cmd.MarkFlagsMutuallyExclusive("talos", "cancel", "adopt")
	cmd.MarkFlagsMutuallyExclusive("kubernetes", "cancel", "adopt")
	request := func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		rotation, err := a.requestRotation(ctx, c, t, o)
		if err != nil {
			return nil, err
		}
		if o.wait {
			return func() error { return a.awaitRotation(ctx, c, t, rotation, o.timeout) }, nil
		}
		if rotation.Active() {
			a.Notef("To follow it:  freehold wait tenant/%s\nOnce it is complete:\n%s", t.Name, afterRotation(t.Name))
		}
		return nil, nil
	}
	return a.BatchAction(cmd, resource.Batch{Disruptive: true, Request: request})
}

func (a *app) requestRotation(ctx context.Context, c *client.Client, t resource.Target, o rotateOptions) (rotation *cloudv1.Rotation, err error) {
	outcome := "rotation started"
	switch {
	case o.talosconfig != "" && !o.adopt:
		return nil, cmdutil.Usagef("--talosconfig requires --adopt")
	case o.withdraw:
		outcome = "rotation canceled"
		rotation, err = c.CancelTenantRotation(ctx, t.Name)
	case o.adopt:
		outcome = "credentials adopted"
		var in cloudv1.AdoptRequest
		if o.talosconfig != "" {
			if in.Talosconfig, err = readTalosContext(o.talosconfig, ""); err != nil {
				return nil, err
			}
		}
		rotation, err = c.AdoptTenantCredentials(ctx, t.Name, in)
	default:
		rotation, err = c.RotateTenant(ctx, t.Name, o.scope)
	}
	if err != nil {
		return nil, err
	}
	a.Printf("%s %s\n", t, outcome)
	return rotation, nil
}

// awaitRotation waits until the tenant is ready, which it also becomes if someone cancels the rotation.
func (a *app) awaitRotation(ctx context.Context, c *client.Client, t resource.Target, started *cloudv1.Rotation, timeout time.Duration) error {
	waitCtx, cancel := cmdutil.WithTimeout(ctx, timeout)
	defer cancel()
	if err := a.followTenant(waitCtx, c, t.Name, resource.Ready); err != nil || !started.Active() {
		return err
	}
	tenant, err := client.Tenants(c).Get(ctx, t.Name)
	if err != nil {
		return err
	}
	if r := tenant.Status.Rotation; r == nil || r.ID != started.ID || r.Phase != cloudv1.RotationComplete {
		return fmt.Errorf("the rotation of %s was canceled or superseded, so the old credentials may still be valid", t)
	}
	a.Printf("%s rotated\n", t)
	a.Notef("%s", afterRotation(t.Name))
	return nil
}

func afterRotation(tenant string) string {
	return fmt.Sprintf("Get new credentials with 'freehold kubeconfig %s' and 'freehold talosconfig %[1]s'.\n"+
		"Back up the server: earlier backups lack the new secrets.\n", tenant)
}
