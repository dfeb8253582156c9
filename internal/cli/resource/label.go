package resource

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

func (r *Registry) labelCommand() *cobra.Command {
	return r.metadataCommand(&cobra.Command{
		Use:     "label KIND NAME... KEY=VALUE... KEY-...",
		Short:   "Set or remove labels",
		Long:    "Set labels with KEY=VALUE and remove them with KEY-. Changing a value requires --overwrite.",
		Example: "  freehold label machine 7f9c2f6e rack=4\n  freehold label tenant/prod env=prod tier- --overwrite",
	}, "label", "labeled", func(m *meta.Metadata) *map[string]string { return &m.Labels })
}

func (r *Registry) annotateCommand() *cobra.Command {
	return r.metadataCommand(&cobra.Command{
		Use:     "annotate KIND NAME... KEY=VALUE... KEY-...",
		Short:   "Set or remove annotations",
		Long:    "Set annotations with KEY=VALUE and remove them with KEY-. Changing a value requires --overwrite.",
		Example: "  freehold annotate tenant prod owner=ada@example.com",
	}, "annotation", "annotated", func(m *meta.Metadata) *map[string]string { return &m.Annotations })
}

// metadataCommand sets up a command that updates the map that field returns.
func (r *Registry) metadataCommand(cmd *cobra.Command, noun, updated string, field func(*meta.Metadata) *map[string]string) *cobra.Command {
	scope := r.targetFlags(cmd)
	selected := selectionFlags(cmd)
	selected.acrossParentsFlag(cmd)
	r.YesFlag(cmd)
	overwrite := cmd.Flags().Bool("overwrite", false, "allow changing the value of an existing "+noun)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		first := slices.IndexFunc(args, func(s string) bool { return strings.Contains(s, "=") || strings.HasSuffix(s, "-") })
		if first < 0 {
			return cmdutil.Usagef("at least one KEY=VALUE or KEY- is required")
		}
		updates, err := parseUpdates(args[first:])
		if err != nil {
			return err
		}
		update := func(o *meta.Object) error {
			values := field(&o.Metadata)
			for key, old := range *values {
				if value := updates[key]; value != nil && *value != old && !*overwrite {
					return fmt.Errorf("%s %s is already %q; use --overwrite to change it", noun, key, old)
				}
			}
			*values = mergeMap(*values, updates)
			return nil
		}
		targets, err := r.selectTargets(cmd.Context(), args[:first], nil, scope, selected, true)
		if err != nil {
			return err
		}
		return r.changeTargets(cmd.Context(), targets, updated, func(t Target) (change, error) {
			c, err := t.modify(cmd.Context(), dryRunNone, update)
			if err == nil && cmd.Name() == "label" && t.Kind.ConfirmLabels != nil {
				c.confirmed, err = t.Kind.ConfirmLabels(cmd.Context(), t.Kind.client, t.Name, updates)
			}
			return c, err
		})
	}
	return cmd
}

// parseUpdates maps each key to its new value, or to nil if it is to be removed.
func parseUpdates(args []string) (map[string]*string, error) {
	updates := map[string]*string{}
	for _, arg := range args {
		key, text, ok := strings.Cut(arg, "=")
		value := &text
		if !ok {
			key, ok = strings.CutSuffix(arg, "-")
			value = nil
		}
		if !ok || key == "" {
			return nil, cmdutil.Usagef("invalid argument %q: expected KEY=VALUE or KEY-", arg)
		}
		if _, repeated := updates[key]; repeated {
			return nil, cmdutil.Usagef("key %s is given more than once", key)
		}
		updates[key] = value
	}
	return updates, nil
}
