package cloud

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

func (a *app) planCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "plan TENANT",
		Short: "Show the changes that a tenant's next apply would make",
		Long: `Show the changes that a tenant's next apply would make, with secrets redacted. Unexpected deletions
and replacements are marked; they block the apply until you run 'freehold approve'.`,
		Example: "  freehold plan prod\n  freehold plan prod -o json",
	}
	output := a.FormatFlag(cmd)
	return a.tenantVerb(cmd, 1, func(ctx context.Context, c *client.Client, args []string) error {
		stop := ui.NewScreen(a.Err, a.Getenv).Spin("planning " + args[0])
		plan, err := c.Plan(ctx, args[0])
		stop()
		switch {
		case err != nil:
			return err
		case output.Structured():
			return output.Print(plan)
		case len(plan.Changes) == 0:
			a.Printf("No changes: tenant %s is up to date.\n", args[0])
		default:
			a.printPlan(args[0], plan)
		}
		return nil
	})
}

func (a *app) printPlan(tenant string, plan *cloudv1.Plan) {
	screen := ui.NewScreen(a.Out, a.Getenv)
	symbols := map[string]string{"create": "+", "update": "~", "delete": "-", "forget": "-", "replace": "±"}
	colors := map[string]string{"create": ui.Green, "update": ui.Yellow}
	var blocked []string
	for _, c := range plan.Changes {
		mark := ""
		if c.Blocked {
			mark = screen.Paint(ui.Red, "  requires approval")
			blocked = append(blocked, fmt.Sprintf("%s (%s)", c.Address, c.Action))
		}
		symbol := screen.Paint(cmp.Or(colors[c.Action], ui.Red), cmp.Or(symbols[c.Action], "!"))
		a.Printf("  %s %s%s\n", symbol, resourceName(c.Address), mark)
		for _, attr := range c.Attributes {
			if attr.Before == attr.After { // both are redacted
				a.Printf("      %s: changes %s\n", attr.Name, attr.Before)
			} else {
				a.Printf("      %s: %s → %s\n", attr.Name, cmp.Or(attr.Before, "none"), cmp.Or(attr.After, "none"))
			}
		}
	}
	a.Printf("\nPlan: %s.\n", planText(plan.Summary))
	if len(blocked) > 0 {
		a.Printf("\n%s", approvalText(tenant, plan.ID, blocked))
	}
}

func approvalText(tenant, plan string, blocked []string) string {
	return fmt.Sprintf("Plan %s requires approval because it destroys these resources:\n  - %s\nTo approve the blocked apply:  freehold approve %s %s\n",
		plan, resourceName(strings.Join(blocked, "\n  - ")), tenant, plan)
}

// approvalHint explains how to approve the newest of the listed applies, if it is blocked.
func approvalHint(applies []meta.Object) string {
	var newest cloudv1.Apply
	if json.Unmarshal(applies[0].Status, &newest) != nil || newest.Result != cloudv1.ApplyBlocked {
		return ""
	}
	return "\n" + approvalText(applies[0].Metadata.Labels[cloudv1.LabelTenant], newest.PlanID, newest.Blocked)
}

// findApply returns the named apply, or the tenant's latest if name is empty.
func findApply(ctx context.Context, c *client.Client, tenant, name string) (*cloudv1.Apply, error) {
	if tenant == "" {
		return nil, cmdutil.Usagef("--tenant is required")
	}
	if name != "" {
		return c.Apply(ctx, tenant, name)
	}
	applies, err := c.Applies(ctx, tenant, 1)
	if err != nil {
		return nil, err
	}
	if len(applies) == 0 {
		return nil, fmt.Errorf("tenant %s has no applies", tenant)
	}
	return &applies[0], nil
}

func (a *app) approveCommand() *cobra.Command {
	return a.tenantVerb(&cobra.Command{
		Use:     "approve TENANT [PLAN]",
		Short:   "Approve a plan that destroys resources",
		Long:    "Approve a plan that destroys resources. The approval covers only that plan. Without PLAN, show the blocked plan.",
		Example: "  freehold approve prod\n  freehold approve prod 5f1d0c2ab93e7744",
	}, 2, func(ctx context.Context, c *client.Client, args []string) error {
		tenant := args[0]
		if len(args) == 1 {
			latest, err := findApply(ctx, c, tenant, "")
			switch {
			case err != nil:
				return err
			case latest.Result == cloudv1.ApplyBlocked:
				a.Printf("%s", approvalText(tenant, latest.PlanID, latest.Blocked))
			default:
				a.Printf("Tenant %s has no plan that requires approval.\n", tenant)
			}
			return nil
		}
		if _, err := c.RequestApply(ctx, tenant, cloudv1.ApplyRequest{Approve: args[1]}); err != nil {
			return err
		}
		a.Printf("plan %s approved\n", args[1])
		a.Notef("To follow the apply:  freehold logs apply -t %s\n", tenant)
		return nil
	})
}

func (a *app) retryCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "retry TENANT...",
		Short:   "Retry a tenant's failed update, or its failed or canceled apply",
		Example: "  freehold retry prod && freehold wait tenant/prod",
	}
	request := func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		result, err := c.RequestApply(ctx, t.Name, cloudv1.ApplyRequest{})
		switch {
		case err != nil:
			return nil, err
		case result.Retried:
			a.Printf("%s retry requested\n", t)
		default:
			a.Printf("Tenant %s has nothing to retry.\n", t.Name)
		}
		return nil, nil
	}
	return a.BatchAction(cmd, resource.Batch{Kind: "tenant", Request: request})
}

func (a *app) overrideCommand() *cobra.Command {
	return a.tenantVerb(&cobra.Command{
		Use:   "override TENANT [HALT]",
		Short: "Continue a halted update, restart or removal despite the risk",
		Long: `Continue an update, restart or removal that has halted to protect workloads. The override covers only
that halt. Without HALT, show the halts and what overriding each would do.`,
		Example: "  freehold override prod\n  freehold override prod 9c41e07b52aa",
	}, 2, func(ctx context.Context, c *client.Client, args []string) error {
		tenant := args[0]
		if len(args) == 1 {
			t, err := client.Tenants(c).Get(ctx, tenant)
			if err != nil {
				return err
			}
			a.Printf("%s", haltsText(tenant, t.Status.Halts))
			return nil
		}
		if args[1] == "" {
			return cmdutil.Usagef("HALT must not be empty") // An empty request would be a retry.
		}
		if _, err := c.RequestApply(ctx, tenant, cloudv1.ApplyRequest{Override: args[1]}); err != nil {
			return err
		}
		a.Printf("halt %s overridden\n", args[1])
		return nil
	})
}

func haltsText(tenant string, halts []cloudv1.Halt) string {
	if len(halts) == 0 {
		return fmt.Sprintf("Tenant %s is not halted.\n", tenant)
	}
	var paragraphs []string
	for _, h := range halts {
		var next string
		switch {
		case h.Override == "":
			next = "This halt cannot be overridden."
		case h.Response == cloudv1.ResponseOverride:
			next = "Overridden by " + h.RespondedBy + "."
		default:
			next = fmt.Sprintf("To %s:  freehold override %s %s", h.Override, tenant, h.ID)
		}
		paragraphs = append(paragraphs, fmt.Sprintf("%s: %s\n%s\n", h.Reason, h.Message, next))
	}
	return strings.Join(paragraphs, "\n")
}

func (a *app) applyLogsCommand() *cobra.Command {
	return a.Action(&cobra.Command{
		Use:     "apply [NAME] -t TENANT",
		Aliases: []string{"applies"},
		Short:   "Print the OpenTofu log of an apply",
		Long:    "Print the OpenTofu log of an apply, by default the latest. If it is running, follow the log until it ends.",
		Args:    cmdutil.MaxArgs(1),
	}, "Tenant", func(ctx context.Context, c *client.Client, t resource.Target) error {
		apply, err := findApply(ctx, c, t.Parent, t.Name)
		if err != nil {
			return err
		}
		return c.ApplyLog(ctx, t.Parent, apply.ID, a.Out)
	})
}

func (a *app) cancelCommand() *cobra.Command {
	return a.Action(&cobra.Command{
		Use:     "apply [NAME] -t TENANT",
		Aliases: []string{"applies"},
		Short:   "Cancel a running or queued apply",
		Long: `Cancel an apply, by default the current one. OpenTofu finishes the operations in progress and saves
its state. No further apply starts until the spec changes or you run 'freehold retry'.`,
		Args: cmdutil.MaxArgs(1),
	}, "Tenant", func(ctx context.Context, c *client.Client, t resource.Target) error {
		apply, err := findApply(ctx, c, t.Parent, t.Name)
		if err != nil {
			return err
		}
		if t.Name == "" && apply.Ended() {
			return fmt.Errorf("tenant %s has no apply in progress", t.Parent)
		}
		if _, err := c.CancelApply(ctx, t.Parent, apply.ID); err != nil {
			return err
		}
		a.Printf("apply/%s is being canceled\n", apply.ID)
		a.Notef("The spec is unchanged. To apply it again:  freehold retry %s\n", t.Parent)
		return nil
	})
}
