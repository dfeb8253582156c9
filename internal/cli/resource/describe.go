package resource

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"sigs.k8s.io/yaml"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/ui"
)

// recentHistory is the number of applies, operations and the like in a description.
const recentHistory = 5

// recentEvents is the number of events in a description.
const recentEvents = 10

func (r *Registry) describeCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "describe KIND [NAME...] | KIND/NAME...",
		Short:   "Show resources in detail, with their conditions, related resources and events",
		Example: "  freehold describe tenant prod\n  freehold describe machine prod-worker-0\n  freehold describe stream local/orders",
	}
	scope := r.targetFlags(cmd)
	var selected selection
	cmd.Flags().StringVarP(&selected.labels, "selector", "l", "", "label selector, such as env=prod,tier!=db")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		ctx := cmd.Context()
		targets, err := r.parseTargets(ctx, args, scope)
		if err == nil && selected.labels != "" {
			targets, err = r.selectTargets(ctx, args, nil, scope, &selected, false)
		}
		if err != nil {
			return err
		}
		separator := ""
		return forEach(ctx, r, targets, func(t Target) error {
			items, err := t.read(ctx, Query{Limit: t.Kind.DefaultLimit})
			if err != nil {
				return err
			}
			for i := range items {
				d := &ui.Description{Now: r.Now()}
				err := r.describe(ctx, d, t.Kind, &items[i])
				r.Printf("%s%s", separator, d) // a partial description is still useful
				separator = "\n"
				if err != nil {
					return err
				}
			}
			return nil
		})
	}
	return cmd
}

func (r *Registry) describe(ctx context.Context, d *ui.Description, k *Kind, o *meta.Object) error {
	m := o.Metadata
	if shown := k.displayNameOf(o); shown != "" {
		d.Field("Name", shown)
		d.Field("ID", m.Name)
	} else {
		d.Field("Name", m.Name)
	}
	d.Field("UID", m.UID)
	d.Time("Created", m.CreatedAt)
	if m.DeletionTimestamp != nil {
		d.Time("Deletion requested", *m.DeletionTimestamp)
		d.Field("Finalizers", strings.Join(m.Finalizers, ", "))
	}
	d.Field("Generation", strconv.FormatInt(m.Generation, 10))
	d.Map("Labels", m.Labels)
	d.Map("Annotations", m.Annotations)

	spec, status := prune(unstructured(o.Spec)), unstructured(o.Status)
	hide(spec, k.HiddenFields)
	delete(status, "conditions")
	d.Section("Spec", toYAML(spec))
	d.Section("Status", toYAML(prune(status)))
	var rows [][]string
	for _, c := range statusOf(o).Conditions {
		rows = append(rows, []string{c.Type, string(c.Status), c.Reason, ui.Since(c.LastTransitionTime, d.Now), c.Message})
	}
	d.Table("Conditions", []string{"TYPE", "STATUS", "REASON", "SINCE", "MESSAGE"}, rows)

	for _, child := range r.kinds {
		if child.parent == k {
			if err := r.DescribeRelated(ctx, d, child.Kind, m.Name, Query{}); err != nil {
				return err
			}
		}
	}
	if k.Describe != nil {
		if err := k.Describe(ctx, k.client, d, o); err != nil {
			return err
		}
	}
	return describeEvents(ctx, d, k, o)
}

// describeEvents adds the latest events of o, without those of an earlier object of the same name.
func describeEvents(ctx context.Context, d *ui.Description, k *Kind, o *meta.Object) error {
	t := k.targetOf(o)
	// The filter omits the kind, because the server rejects one that has no events.
	list, err := k.client.Events(ctx, client.EventFilter{Parent: t.Parent, Name: t.Name})
	if err != nil {
		return fmt.Errorf("list the events of %s: %w", t, err)
	}
	var rows [][]string
	for _, e := range list.Items {
		if e.InvolvedObject.Kind == k.Kind && !e.LastTimestamp.Before(o.Metadata.CreatedAt) {
			rows = append(rows, []string{lastSeen(e, d.Now), e.Type, e.Reason, e.Message})
		}
	}
	d.Table("Events", []string{"LAST SEEN", "TYPE", "REASON", "MESSAGE"}, rows[max(0, len(rows)-recentEvents):])
	return nil
}

// DescribeRelated adds a table of the objects of a kind that belong to parent and match q. It adds
// nothing if the user is not allowed to list them.
func (r *Registry) DescribeRelated(ctx context.Context, d *ui.Description, kind, parent string, q Query) error {
	k, err := r.Lookup(ctx, kind)
	if err != nil {
		return err
	}
	q.Brief = true
	q.ShowRemains = true
	q.Limit = min(k.DefaultLimit, recentHistory) // 0, or no limit, unless the kind records history
	items, err := k.List(ctx, parent, q)
	if client.IsForbidden(err) {
		return nil
	}
	if err != nil {
		return err
	}
	columns := k.columns(false, true)
	var rows [][]string
	for i := range items {
		rows = append(rows, k.cells(columns, &items[i], d.Now))
	}
	title := strings.ToUpper(k.Plural[:1]) + strings.ReplaceAll(k.Plural[1:], "-", " ")
	if strings.HasPrefix(k.Kind, "VM") {
		title = "VM" + title[len("VM"):]
	}
	d.Table(title, headings(columns), rows)
	return nil
}

// hide replaces the strings under the given keys with their lengths.
func hide(v any, keys []string) {
	switch v := v.(type) {
	case map[string]any:
		for key, value := range v {
			if text, ok := value.(string); ok && text != cloudv1.Redacted && slices.Contains(keys, key) {
				v[key] = fmt.Sprintf("<%d bytes>", len(text))
			}
			hide(value, keys)
		}
	case []any:
		for _, value := range v {
			hide(value, keys)
		}
	}
}

// toYAML formats an unstructured value for display. It returns "" for nil.
func toYAML(v any) string {
	if v == nil {
		return ""
	}
	data, err := yaml.Marshal(v)
	if err != nil {
		return string(mustJSON(v)) + "\n"
	}
	return string(data)
}
