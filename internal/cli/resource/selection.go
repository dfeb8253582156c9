package resource

import (
	"context"

	"github.com/spf13/cobra"
	"k8s.io/apimachinery/pkg/labels"

	"freehold.dev/freehold/internal/cli/cmdutil"
)

// selection holds -l and --all, which select objects instead of naming them.
type selection struct {
	labels string
	all    bool
	// acrossParents is the value of -A, or nil if the command lacks that flag.
	acrossParents *bool
}

func selectionFlags(cmd *cobra.Command) *selection {
	s := &selection{}
	cmd.Flags().StringVarP(&s.labels, "selector", "l", "", "label selector, such as env=prod,tier!=db")
	cmd.Flags().BoolVar(&s.all, "all", false, "select all resources of the kind")
	exclusive := []string{"selector", "all"}
	if cmd.Flags().Lookup("recursive") != nil { // -f names manifests, not a configuration
		exclusive = append(exclusive, "filename")
	}
	cmd.MarkFlagsMutuallyExclusive(exclusive...)
	return s
}

func (s *selection) acrossParentsFlag(cmd *cobra.Command) {
	s.acrossParents = cmd.Flags().BoolP("all-tenants", "A", false, "with -l or --all, select among the resources of all tenants or nodes")
}

// selectTargets returns the objects that s selects, or falls back to targetsOrFiles. A destructive
// command must name the parent of a scoped kind or have -A, so that it cannot span all tenants by accident.
func (r *Registry) selectTargets(ctx context.Context, args, files []string, scope Scope, s *selection, destructive bool) ([]Target, error) {
	selector, err := labels.Parse(s.labels)
	if err != nil {
		return nil, cmdutil.Usagef("invalid label selector: %w", err)
	}
	if selector.Empty() && !s.all {
		return r.targetsOrFiles(ctx, args, files, scope, !destructive)
	}
	collections, err := r.parseTargets(ctx, args, scope)
	if err != nil {
		return nil, err
	}
	t := collections[0]
	switch {
	case len(collections) > 1 || t.Name != "":
		return nil, cmdutil.Usagef("-l and --all take one kind and no names")
	case !destructive || t.Kind.Parent == "" || t.Parent != "":
	case s.acrossParents == nil && t.Kind.scoped():
		return nil, t.missingParent(scope)
	case s.acrossParents != nil && !*s.acrossParents:
		return nil, cmdutil.Usagef("select a %s with --%[1]s, or pass -A for all %s", t.Kind.parent.Singular, t.Kind.parent.Plural)
	}
	items, err := t.read(ctx, Query{Labels: selector, Brief: true})
	if err != nil {
		return nil, err
	}
	if len(items) == 0 {
		r.Notef("%s", t.hint(nil))
	}
	var targets []Target
	for i := range items {
		targets = append(targets, t.member(&items[i]))
	}
	return targets, nil
}
