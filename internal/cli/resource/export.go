package resource

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

// ExportCommand returns the command that prints manifests.
func (r *Registry) ExportCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "export --all | KIND[,KIND...] [NAME...] | KIND/NAME...",
		Short: "Print the declared state as manifests, or the content of a version or snapshot",
		Long: `Print the declared state as manifests, in a stable order, for Git or for another server.

The manifests have no status, passwords, values of secrets, counters or config versions. Snapshots,
backups, tokens, and objects that belong to another one are left out. Patches, stream configurations, user
data and URLs are redacted if they seem to contain a credential. That is a guess, so review the output.
Standard error lists what another server would need besides the manifests.

The subcommands print raw content instead.`,
		Example: "  freehold export --all > site/all.yaml\n  freehold export tenants,node-groups,patches\n  freehold export rollout/orders",
	}
	scope := r.targetFlags(cmd)
	output := r.FormatFlag(cmd)
	all := cmd.Flags().Bool("all", false, "export all kinds")
	sensitive := cmd.Flags().Bool("include-sensitive", false, "do not redact patches, stream configurations, user data and URLs")
	cmd.RunE = r.WithClient(func(ctx context.Context, c *client.Client, args []string) error {
		if len(args) == 0 && (!*all || !scope.empty()) {
			return cmdutil.Usagef("name the kinds or objects to export, or pass only --all")
		}
		selected, err := r.exportSelection(ctx, args, scope)
		if err != nil {
			return err
		}
		export, err := c.Export(ctx, *sensitive)
		if err != nil {
			return err
		}
		if err := narrowExport(export, selected); err != nil {
			return err
		}
		output.Format = cmp.Or(output.Format, "yaml")
		for _, m := range export.Items {
			t, err := r.targetAt(ctx, m.ObjectReference)
			if err != nil {
				return err
			}
			if err := output.Print(t.documentOf(&m)); err != nil {
				return err
			}
		}
		return r.printExportNotes(ctx, export.Notes)
	})
	return cmd
}

// exportSelection returns the targets in args, or nil for everything.
func (r *Registry) exportSelection(ctx context.Context, args []string, scope Scope) ([]Target, error) {
	if len(args) == 0 {
		return nil, nil
	}
	targets, err := r.parseTargets(ctx, args, scope)
	if err != nil {
		return nil, err
	}
	for _, t := range targets {
		if rules := t.Kind.Manifests; !rules.Exported {
			return nil, fmt.Errorf("%s are not exported: %s", t.Kind.Plural, cmp.Or(rules.Reason, "they are not declared state"))
		}
		if t.Parent != "" && t.Name == "" && !t.Kind.scoped() {
			return nil, cmdutil.Usagef("the manifests of %s name no %s; export all of them, or name them", t.Kind.Plural, t.Kind.parent.Singular)
		}
		if _, err := t.read(ctx, Query{Brief: true}); err != nil {
			return nil, err
		}
	}
	return targets, nil
}

// narrowExport removes what is not selected, unless selected is nil.
func narrowExport(export *meta.Export, selected []Target) error {
	unwanted := func(ref meta.ObjectReference) bool {
		return selected != nil && !slices.ContainsFunc(selected, func(t Target) bool { return t.covers(ref) })
	}
	export.Items = slices.DeleteFunc(export.Items, func(m meta.Manifest) bool { return unwanted(m.ObjectReference) })
	export.Notes = slices.DeleteFunc(export.Notes, func(n meta.ExportNote) bool { return unwanted(n.Object) })
	for _, t := range selected {
		if t.Name != "" && !slices.ContainsFunc(export.Items, func(m meta.Manifest) bool { return t.covers(m.ObjectReference) }) {
			return fmt.Errorf("%s is not exported, because it belongs to another object or is being deleted", t)
		}
	}
	return nil
}

func (t Target) covers(ref meta.ObjectReference) bool {
	sameParent := t.Parent == "" || ref.Parent == "" || t.Parent == ref.Parent
	return t.Kind.Kind == ref.Kind && sameParent && (t.Name == "" || t.Name == ref.Name)
}

// printExportNotes prints each distinct message once, with the objects that it concerns.
func (r *Registry) printExportNotes(ctx context.Context, notes []meta.ExportNote) error {
	if len(notes) == 0 {
		return nil
	}
	var grouped notices
	for _, note := range notes {
		t, err := r.targetAt(ctx, note.Object)
		if err != nil {
			return err
		}
		grouped.add(t, note.Message)
	}
	r.Notef("Exported. These notes matter only if you rebuild on another server:\n%s", grouped.format("  "))
	return nil
}
