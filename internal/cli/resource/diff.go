package resource

import (
	"strings"

	udiff "github.com/aymanbagabas/go-udiff"
	"github.com/spf13/cobra"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

func (r *Registry) diffCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "diff -f FILE|DIRECTORY|-",
		Short: "Show the changes that apply would make",
		Long: `Show the changes that apply would make, as a unified diff. It includes the resulting changes to
machine configurations, with secrets redacted, and each machine or disk that would be wiped, rebooted
or deleted. The server validates the manifests but stores nothing.`,
		Example: "  freehold diff -f prod.yaml",
		Args:    cmdutil.MaxArgs(0),
	}
	files := r.filenameFlag(cmd)
	exitCode := cmd.Flags().Bool("exit-code", false, "exit with status 2 if there are differences")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		changed := false
		err := r.applyFiles(cmd.Context(), *files, applier{dryRun: dryRunServer}, func(t Target, c change) {
			changed = changed || c.before == nil || differs(c.before, c.after)
			before := ""
			if c.before != nil {
				before = toYAML(declared(c.before))
			}
			r.Printf("%s", udiff.Unified(t.String(), t.String(), before, toYAML(declared(c.after))))
			if c.before != nil && before == toYAML(declared(c.after)) && c.before.Metadata.Generation != c.after.Metadata.Generation {
				r.Printf("# %s: a write-only field would be set; its value is not compared\n", t)
			}
			if c.after.DryRun != nil {
				r.printMachineDiffs(c.after.DryRun)
			}
			r.printConsequences("# ", c.after)
		})
		if err == nil && changed && *exitCode {
			return cmdutil.ErrDiffers
		}
		return err
	}
	return cmd
}

// printConsequences prints a line for each consequence of the dry run that returned o.
func (r *Registry) printConsequences(prefix string, o *meta.Object) {
	if o.DryRun == nil {
		return
	}
	for _, c := range o.DryRun.Consequences {
		r.Printf("%swould %s\n", prefix, c)
	}
}

// printMachineDiffs prints each distinct diff once per node group.
func (r *Registry) printMachineDiffs(d *meta.DryRun) {
	type key struct{ group, diff string }
	machines := map[key][]string{}
	var order []key
	for _, m := range d.Machines {
		k := key{m.NodeGroup, strings.TrimSuffix(m.Diff, "\n")}
		if machines[k] == nil {
			order = append(order, k)
		}
		machines[k] = append(machines[k], m.Name)
	}
	for _, k := range order {
		r.Printf("# machine configuration in node group %s: %s\n%s\n", k.group, strings.Join(machines[k], ", "), k.diff)
	}
}
