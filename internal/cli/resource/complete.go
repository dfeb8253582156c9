package resource

import (
	"cmp"
	"context"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
)

// completionTimeout keeps an unreachable server from blocking the shell.
const completionTimeout = time.Second

// CompleteNames completes the names of a kind's objects. Errors yield no candidates.
func (r *Registry) CompleteNames(kind string, scope Scope) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
		ctx, cancel := context.WithTimeout(cmd.Context(), completionTimeout)
		defer cancel()
		t, err := r.Resolve(ctx, kind, "", scope)
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		items, _ := t.read(ctx, Query{Brief: true, Limit: t.Kind.DefaultLimit})
		var names []string
		for _, o := range items {
			name := cmp.Or(t.Kind.displayNameOf(&o), o.Metadata.Name)
			if t.Parent == "" {
				name = path.Join(t.Kind.targetOf(&o).Parent, name)
			}
			if !slices.Contains(args, name) {
				names = append(names, name)
			}
		}
		return names, cobra.ShellCompDirectiveNoFileComp
	}
}

func (r *Registry) completeKinds(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
	ctx, cancel := context.WithTimeout(cmd.Context(), completionTimeout)
	defer cancel()
	kinds, _ := r.Kinds(ctx)
	var names []string
	for _, k := range kinds {
		names = append(names, k.Plural)
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}

func (r *Registry) completeTargets(scope Scope) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, typed string) ([]string, cobra.ShellCompDirective) {
		if len(args) > 0 && !strings.Contains(args[0], "/") {
			return r.CompleteNames(args[0], scope)(cmd, args[1:], typed)
		}
		kind, _, ok := strings.Cut(typed, "/")
		if !ok {
			return r.completeKinds(cmd, args, typed)
		}
		names, directive := r.CompleteNames(kind, scope)(cmd, nil, typed)
		for i := range names {
			names[i] = kind + "/" + names[i]
		}
		return names, directive
	}
}
