package cli

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

// auditText summarizes an entry's details: "spec.count 3 → 5, spec.plugins".
func auditText(detail json.RawMessage) string {
	var d struct {
		Change string
		Fields []struct {
			Path     string
			From, To any
		}
		OmittedFields int
		Finalizers    []string `json:"removedFinalizers"`
	}
	if json.Unmarshal(detail, &d) != nil || d.Change == "" {
		return string(detail)
	}
	if d.Change != "updated" {
		return d.Change
	}
	var parts []string
	for _, f := range d.Fields {
		if f.From != nil || f.To != nil {
			f.Path += fmt.Sprintf(" %v → %v", cmp.Or[any](f.From, "-"), cmp.Or[any](f.To, "-"))
		}
		parts = append(parts, f.Path)
	}
	if d.OmittedFields > 0 {
		parts = append(parts, fmt.Sprintf("and %d more", d.OmittedFields))
	}
	for _, f := range d.Finalizers {
		parts = append(parts, "removed finalizer "+f)
	}
	return strings.Join(parts, ", ")
}

func (a *app) auditCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "audit [KIND[/NAME]]",
		Short: "Show the audit log",
		Long: `Show requested changes and their outcomes, newest first. Requires the admin role.

The argument is a kind, optionally with the leading parts of a name: tenant, nodegroup/prod, stream/edge-7/orders.`,
		Example: "  freehold audit --since 24h\n  freehold audit tenant/prod -o wide\n  freehold audit --user ada --outcome rejected",
		Args:    cmdutil.MaxArgs(2),
	}
	var filter client.AuditFilter
	output := a.OutputFlags(cmd)
	cmd.Flags().StringVar(&filter.Principal, "user", "", "filter by user")
	cmd.Flags().StringVar(&filter.Action, "action", "", "filter by action, such as update-tenant, login or issue-kubeconfig")
	cmd.Flags().StringVar(&filter.Outcome, "outcome", "", "filter by outcome: accepted or rejected")
	cmd.Flags().StringVar(&filter.CorrelationID, "request", "", "filter by request ID")
	maxAge := cmd.Flags().Duration("since", 0, "show only entries newer than this duration")
	limit := cmd.Flags().Int("limit", 50, "maximum number of entries, or 0 for the server's maximum")
	_ = cmd.RegisterFlagCompletionFunc("user", a.CompleteNames("user", nil))
	cmdutil.CompleteFlag(cmd, "outcome", "accepted", "rejected")
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, args []string) error {
		filter.Resource = a.auditResource(ctx, strings.Join(args, "/"))
		if *maxAge > 0 {
			filter.Since = a.Now().Add(-*maxAge)
		}
		entries, err := c.Audit(ctx, filter, *limit)
		if err != nil {
			return err
		}
		var rows []cmdutil.Row
		for _, e := range entries {
			rows = append(rows, cmdutil.Row{
				Name: fmt.Sprintf("entry/%d", e.ID), Value: e,
				Cells: []string{e.Time.Local().Format(time.DateTime), e.Principal, e.Action, e.Resource, e.Outcome, cmp.Or(e.Code, auditText(e.Detail))},
				Wide:  []string{e.Address, e.CorrelationID},
			})
		}
		return output.PrintRows(cmdutil.Row{
			Name: "entries", Cells: []string{"TIME", "USER", "ACTION", "RESOURCE", "OUTCOME", "DETAILS"}, Wide: []string{"ADDRESS", "REQUEST"},
		}, rows)
	})
	return cmd
}

// auditResource translates an alias of tenants, or a machine's display name, into what the audit log records.
func (a *app) auditResource(ctx context.Context, path string) string {
	word, name, _ := strings.Cut(path, "/")
	t, err := a.Resolve(ctx, word, name, nil)
	if err != nil || (t.Kind.Kind != "Tenant" && t.Kind.DisplayName == "") {
		return path // The log also has kinds and names that no longer exist.
	}
	return strings.TrimSuffix(t.Kind.Singular+"/"+t.Name, "/")
}
