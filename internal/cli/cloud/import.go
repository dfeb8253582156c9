package cloud

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"time"

	"github.com/spf13/cobra"
	"sigs.k8s.io/yaml"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

func (a *app) importCommand() *cobra.Command {
	var (
		req          cloudv1.ImportRequest
		file         string
		dryRun, wait bool
		timeout      time.Duration
	)
	cmd := &cobra.Command{
		Use:     "tenant NAME --talosconfig FILE",
		Aliases: tenantAliases(),
		Short:   "Import a running Talos cluster as a tenant",
		Long: `Import a running Talos cluster as a tenant. The server reads every machine, and creates node groups
and config patches that reproduce their configurations. Nothing is rebooted: if a difference remains
that would disrupt a machine, the tenant is paused. The talosconfig is not stored.`,
		Example: "  freehold import tenant prod --talosconfig ~/.talos/config --dry-run\n" +
			"  freehold import tenant prod --talosconfig talosconfig --nodes 10.0.0.9 --wait",
		Args: cmdutil.ExactArgs("NAME"),
	}
	output := a.FormatFlag(cmd)
	cmd.Flags().StringVar(&file, "talosconfig", "", "talosconfig file with the role os:admin")
	cmd.Flags().StringVar(&req.Context, "talos-context", "", "context in the talosconfig; default: its current one")
	cmd.Flags().StringSliceVar(&req.Nodes, "nodes", nil, "addresses of machines, as HOST[:PORT], besides those that the talosconfig and the cluster list")
	cmdutil.ServerDryRunFlag(cmd, &dryRun, "show the objects and configuration differences, but change nothing")
	cmdutil.WaitFlags(cmd, &wait, &timeout, false, "wait until the tenant is ready")
	_ = cmd.MarkFlagRequired("talosconfig")
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, args []string) (err error) {
		if req.Talosconfig, err = readTalosContext(file, req.Context); err != nil {
			return err
		}
		a.Notef("Reading the cluster's machines...\n")
		result, err := c.ImportTenant(ctx, args[0], req, dryRun)
		if err != nil {
			return err
		}
		if output.Structured() {
			err = output.Print(result)
		} else {
			a.printImport(result, dryRun)
		}
		if err != nil || !wait || dryRun {
			return err
		}
		if result.Tenant.Spec.Paused {
			return fmt.Errorf("tenant %q was imported, but does not become ready while it is paused", args[0])
		}
		ctx, cancel := cmdutil.WithTimeout(ctx, timeout)
		defer cancel()
		return a.followTenant(ctx, c, args[0], resource.Ready)
	})
	return cmd
}

// readTalosContext returns a talosconfig without the credentials of other clusters.
func readTalosContext(file, name string) (string, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return "", fmt.Errorf("read the talosconfig: %w", err)
	}
	var config struct {
		Context  string                     `json:"context"`
		Contexts map[string]json.RawMessage `json:"contexts"`
	}
	if yaml.Unmarshal(text, &config) != nil || len(config.Contexts) == 0 {
		return "", fmt.Errorf("%s is not a talosconfig file", file)
	}
	for other := range config.Contexts {
		if other != cmp.Or(name, config.Context) {
			config.Contexts[other] = json.RawMessage("{}")
		}
	}
	text, err = yaml.Marshal(config)
	return string(text), err
}

func (a *app) printImport(result *cloudv1.Import, dryRun bool) {
	verb := "created"
	if dryRun {
		verb = "would be created"
	}
	t := result.Tenant
	a.Printf("tenant/%s %s: Talos %s, Kubernetes %s, %s\n", t.Metadata.Name, verb, t.Spec.TalosVersion, t.Spec.KubernetesVersion, t.Status.ControlPlaneEndpoint)
	for _, g := range result.NodeGroups {
		a.Printf("node-group/%s %s: %s\n", g.Metadata.Name, verb, ui.Count(g.Spec.Count, "machine"))
	}
	names := map[string]string{}
	for _, item := range result.Machines {
		m := item.Machine
		state := "configuration is identical"
		names[m.Metadata.Name] = m.Status.DisplayName
		if item.Diff != "" {
			state = "configuration differs:"
		}
		a.Printf("machine/%s %s: %s at %s, %s\n%s", m.Status.DisplayName, verb, m.Status.Network.Hostname, m.Spec.ManagementAddress, state, item.Diff)
	}
	for _, p := range result.ConfigPatches {
		a.Printf("patch/%s %s: for %s\n", p.Metadata.Name, verb, cmp.Or(names[p.Spec.TargetMachine], "every "+string(p.Spec.TargetRole)))
	}
	for _, warning := range result.Warnings {
		a.Notef("Warning: %s\n", warning)
	}
	if len(result.PauseReasons) > 0 {
		a.Printf("The tenant starts paused, because:\n")
		for _, reason := range result.PauseReasons {
			a.Printf("  %s\n", reason)
		}
		a.Printf("To accept these changes, run: freehold patch tenant %s -p '{\"spec\":{\"paused\":false}}'\n", t.Metadata.Name)
	}
}
