// Package cloud implements the commands and hooks for tenants, machines and applies.
package cloud

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/spf13/cobra"
	"k8s.io/apimachinery/pkg/labels"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

type app struct{ *resource.Registry }

// Register adds the Cloud hooks and kinds to r. It returns the top-level commands, and the KIND
// subcommands of each shared verb.
func Register(r *resource.Registry) (commands []*cobra.Command, actions map[string][]*cobra.Command) {
	a := &app{r}
	mayHoldSecrets := []string{"patch", "values", "manifest"}
	r.Extend("Tenant", resource.Hooks{HiddenFields: mayHoldSecrets, DeleteFlags: []string{"keep-cluster"}, Normalize: normalizeTenant, Wait: a.followTenant})
	r.Extend("ConfigPatch", resource.Hooks{HiddenFields: mayHoldSecrets})
	r.Extend("NodeGroup", resource.Hooks{HiddenFields: mayHoldSecrets, Normalize: normalizeNodeGroup, Describe: a.describeNodeGroup})
	r.Extend("Machine", resource.Hooks{
		DeleteFlags: []string{"scale-down", "force"}, Matches: sameAddress, MatchedEarlier: hadAddress, Normalize: normalizeMachine,
	})
	r.Extend("Apply", resource.Hooks{DefaultLimit: 20, Hint: approvalHint})
	r.Register(stateVersionKind())

	commands = []*cobra.Command{
		a.planCommand(), a.approveCommand(), a.retryCommand(), a.overrideCommand(), a.kubeconfigCommand(), a.talosconfigCommand(), a.discoverCommand(),
		a.bootMediaCommand(),
	}
	return commands, map[string][]*cobra.Command{
		"create":   {a.createTenantCommand(), a.createNodeGroupCommand(), a.createMachineCommand(), a.createSnapshotCommand()},
		"scale":    {a.scaleCommand()},
		"logs":     {a.machineLogsCommand(), a.applyLogsCommand()},
		"restart":  {a.restartCommand()},
		"cancel":   {a.cancelCommand()},
		"export":   {a.exportStateCommand(), a.exportSnapshotCommand()},
		"restore":  {a.restoreCommand()},
		"import":   {a.importCommand()},
		"rollback": {a.rollbackCommand()},
		"rotate":   {a.rotateCommand()},
	}
}

// normalizeTenant fills in the omitted fields that the server preserves.
func normalizeTenant(_ context.Context, _ *client.Client, desired, live *meta.Object) (err error) {
	var spec, current map[string]json.RawMessage
	err = errors.Join(json.Unmarshal(desired.Spec, &spec), json.Unmarshal(live.Spec, &current))
	if err != nil || spec == nil {
		return nil //nolint:nilerr // the server reports a malformed spec
	}
	for _, name := range []string{"talosVersion", "diskEncryption"} {
		if spec[name] == nil && current[name] != nil {
			spec[name] = current[name]
		}
	}
	desired.Spec, err = json.Marshal(spec)
	return err
}

// normalizeNodeGroup resolves an alias of the provider class, as the server does.
func normalizeNodeGroup(_ context.Context, _ *client.Client, desired, _ *meta.Object) (err error) {
	var spec map[string]json.RawMessage
	var class string
	if json.Unmarshal(desired.Spec, &spec) != nil || json.Unmarshal(spec["providerClass"], &class) != nil {
		return nil //nolint:nilerr // the server reports a malformed spec
	}
	if canonical := cloudv1.CanonicalProviderClass(class); canonical != class {
		spec["providerClass"] = fmt.Appendf(nil, "%q", canonical)
		desired.Spec, err = json.Marshal(spec)
	}
	return err
}

func tenantAliases() []string { return []string{"tenants", "tn", "cluster", "clusters"} }

// tenantVerb sets up a command that applies only to tenants, so that the kind may be omitted.
// run receives between 1 and maxArgs arguments, starting with the tenant's name.
func (a *app) tenantVerb(cmd *cobra.Command, maxArgs int, run func(context.Context, *client.Client, []string) error) *cobra.Command {
	cmd.ValidArgsFunction = a.CompleteNames("tenant", nil)
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, args []string) error {
		args = cmdutil.TrimKind("tenant", args, 1, tenantAliases()...)
		if len(args) == 0 {
			return cmdutil.Usagef("TENANT is required")
		}
		if err := cmdutil.MaxArgs(maxArgs)(cmd, args); err != nil {
			return err
		}
		return run(ctx, c, args)
	})
	return cmd
}

func (a *app) describeNodeGroup(ctx context.Context, _ *client.Client, d *ui.Description, o *meta.Object) error {
	members := resource.Query{Labels: labels.Set{cloudv1.LabelNodeGroup: o.Metadata.Name}.AsSelector()}
	return a.DescribeRelated(ctx, d, "Machine", o.Metadata.Labels[cloudv1.LabelTenant], members)
}

func (a *app) scaleCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "node-group NAME --count N",
		Aliases: []string{"node-groups", "nodegroup", "ng"},
		Short:   "Set the number of machines in a node group",
		Example: "  freehold scale node-group prod-worker -t prod --count 5\n  freehold wait tenant/prod",
	}
	count := cmd.Flags().Int("count", 0, "number of machines")
	_ = cmd.MarkFlagRequired("count")
	var dryRun bool
	cmdutil.ServerDryRunFlag(cmd, &dryRun, "validate the change and name the machines that it would wipe, but change nothing")
	a.YesFlag(cmd)
	request := func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		if dryRun {
			return nil, a.previewScale(ctx, c, t, *count)
		}
		var before int
		groups := client.NodeGroups(c, t.Parent)
		_, err := groups.Modify(ctx, t.Name, func(g *cloudv1.NodeGroup) error {
			before = g.Spec.Count
			g.Spec.Count = *count
			return a.ConfirmDryRun(ctx, func() (*meta.DryRun, error) {
				preview, err := groups.DryRun().Patch(ctx, t.Name, fmt.Appendf(nil, `{"spec":{"count":%d}}`, *count))
				if err != nil {
					return nil, err
				}
				return preview.DryRun, nil
			})
		})
		switch {
		case err != nil:
			return nil, err
		case before == *count:
			a.Printf("%s unchanged\n", t)
		default:
			a.Printf("%s scaled from %d to %d\n", t, before, *count)
		}
		return nil, nil
	}
	return a.BatchAction(cmd, resource.Batch{Parent: "Tenant", Request: request})
}

func (a *app) previewScale(ctx context.Context, c *client.Client, t resource.Target, count int) error {
	preview, err := client.NodeGroups(c, t.Parent).DryRun().Patch(ctx, t.Name, fmt.Appendf(nil, `{"spec":{"count":%d}}`, count))
	if err != nil {
		return err
	}
	a.Printf("%s scaled to %d (dry run)\n", t, count)
	if preview.DryRun != nil {
		for _, consequence := range preview.DryRun.Consequences {
			a.Printf("  would %s\n", consequence)
		}
	}
	return nil
}
