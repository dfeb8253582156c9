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
	a := &applier{Registry: r, dryRun: dryRunServer}
	a.setFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		changed := false
		outcomes, err := a.applyFiles(cmd.Context(), *files)
		for _, o := range outcomes {
			if o.Action == meta.ActionSkipped {
				changed = true
				r.Printf("# %s: does not exist, and would be skipped\n", o.Target)
			}
			if o.Before != nil || o.After != nil {
				changed = true
				r.printDiff(o)
			}
		}
		if err == nil && changed && *exitCode {
			return cmdutil.ErrDiffers
		}
		return err
	}
	return cmd
}

func (r *Registry) printDiff(o outcome) {
	before, after := diffText(o.Before), diffText(o.After)
	r.Printf("%s", udiff.Unified(o.String(), o.String(), before, after))
	if before == after {
		r.Printf("# %s: a write-only field would be set; its value is not compared\n", o.Target)
	}
	if o.DryRun != nil {
		r.printMachineDiffs(o.DryRun)
	}
	r.printConsequences("# ", o.DryRun)
}

// diffText returns the fields of m as YAML, or "" if m is nil.
func diffText(m *meta.Manifest) string {
	if m == nil {
		return ""
	}
	fields := unstructured(m)
	for _, key := range []string{"kind", "parent", "name"} {
		delete(fields, key)
	}
	return toYAML(fields)
}

// printConsequences prints a line for each consequence of a dry run, which may be nil.
func (r *Registry) printConsequences(prefix string, d *meta.DryRun) {
	if d == nil {
		return
	}
	for _, c := range d.Consequences {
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
		machines[k] = append(machines[k], m.DisplayName)
	}
	for _, k := range order {
		r.Printf("# machine configuration in node group %s: %s\n%s\n", k.group, strings.Join(machines[k], ", "), k.diff)
	}
}
