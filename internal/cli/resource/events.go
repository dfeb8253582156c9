package resource

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"k8s.io/apimachinery/pkg/fields"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/ui"
)

type eventsOptions struct {
	*Registry
	scope                    Scope
	output                   *cmdutil.Output
	object, selector, sortBy string
	types                    []string
	watch, allParents        bool

	filter client.EventFilter
	fields fields.Selector
	order  *cmdutil.Path
	table  *ui.Table // nil until the first row
}

func (r *Registry) eventsCommand() *cobra.Command {
	o := &eventsOptions{Registry: r}
	cmd := &cobra.Command{
		Use: "events", Aliases: []string{"event", "ev"},
		Short: "Show what has recently happened to resources",
		Long: `Show recent creations, deletions, and changes of the desired state or the health, oldest first.
A repeated event appears once, with a count. -t, -n and --user select a parent and all that belongs to it.`,
		Example: "  freehold events --types=Warning\n  freehold events --for vm/web --watch\n  freehold events -t prod",
		Args:    cmdutil.MaxArgs(0),
		RunE:    r.WithClient(o.run),
	}
	o.scope = r.ScopeFlags(cmd)
	o.output = r.OutputFlags(cmd)
	f := cmd.Flags()
	f.StringVar(&o.object, "for", "", "show only the events of `KIND/NAME`, or of a kind")
	f.StringSliceVar(&o.types, "types", nil, "show only these types: Normal, Warning")
	f.StringVar(&o.selector, "field-selector", "", "field selector, such as reason=Created")
	f.StringVar(&o.sortBy, "sort-by", "", "sort by the field at this `path`, such as .count")
	f.BoolVarP(&o.watch, "watch", "w", false, "watch for further events after listing")
	f.BoolVarP(&o.allParents, "all-tenants", "A", false, "ignore --tenant, --node and --user")
	cmdutil.CompleteFlag(cmd, "types", meta.EventNormal, meta.EventWarning)
	_ = cmd.RegisterFlagCompletionFunc("for", r.completeTargets(o.scope))
	return cmd
}

func (o *eventsOptions) parseFlags() (err error) {
	s := schemaOf(reflect.TypeFor[meta.ObjectEvent]())
	for _, name := range o.types {
		if valid := s.field("type").values(); !containsFold(valid, name) {
			return cmdutil.Usagef("--types: there is no type %q; %s", name, suggest(name, valid))
		}
	}
	if o.fields, err = fields.ParseSelector(o.selector); err != nil {
		return cmdutil.Usagef("invalid field selector: %w", err)
	}
	for _, r := range o.fields.Requirements() {
		_, field, err := s.parsePath(r.Field)
		if err == nil {
			err = field.checkValue(r.Value)
		}
		if err != nil {
			return cmdutil.Usagef("--field-selector %s: %w", r.Field, err)
		}
	}
	if o.sortBy != "" {
		// Users of kubectl sort events by this field out of habit.
		path := strings.Replace(o.sortBy, "metadata.creationTimestamp", "firstTimestamp", 1)
		if o.order, _, err = s.parsePath(path); err != nil {
			return cmdutil.Usagef("--sort-by: %w", err)
		}
	}
	return nil
}

// resolveObject sets the filter from --for. The object need not exist.
func (o *eventsOptions) resolveObject(ctx context.Context) error {
	if o.allParents {
		o.scope = nil
	}
	if _, err := o.Kinds(ctx); err != nil || o.object == "" {
		return err
	}
	kind, name, _ := strings.Cut(o.object, "/")
	t, err := o.Resolve(ctx, kind, name, o.scope)
	if err != nil {
		return fmt.Errorf("--for: %w", err)
	}
	o.filter = client.EventFilter{Kind: t.Kind.Kind, Parent: t.Parent, Name: t.Name}
	return nil
}

func (o *eventsOptions) run(ctx context.Context, c *client.Client, _ []string) error {
	if err := o.parseFlags(); err != nil {
		return err
	}
	if err := o.resolveObject(ctx); err != nil {
		return err
	}
	warn := o.RetryWarner()
	for first := true; ; first = false {
		list, err := c.Events(ctx, o.filter)
		switch {
		case err == nil:
			o.filter.After = list.Metadata.ResourceVersion
			if err := o.print(slices.DeleteFunc(list.Items, o.excludes)); err != nil || !o.watch {
				return err
			}
		case !first && client.IsTransient(err):
			warn(err)
		default:
			return fmt.Errorf("list events: %w", err)
		}
		if err := cmdutil.Sleep(ctx, pollInterval); err != nil {
			return err
		}
	}
}

func (o *eventsOptions) excludes(e meta.ObjectEvent) bool {
	if len(o.types) > 0 && !containsFold(o.types, e.Type) {
		return true
	}
	t := o.involved(e)
	for kind, name := range o.scope {
		isParent := t.Kind.Kind == kind && t.Name == *name
		isChild := t.Kind.Parent == kind && t.Parent == *name
		if *name != "" && !isParent && !isChild {
			return true
		}
	}
	values := fields.Set{}
	for _, r := range o.fields.Requirements() {
		values[r.Field] = evaluate("{."+r.Field+"}", unstructured(e))
	}
	return !o.fields.Matches(values)
}

func (o *eventsOptions) involved(e meta.ObjectEvent) Target {
	object := e.InvolvedObject
	// The server may have gained the kind during a watch.
	kind := &Kind{Singular: object.Kind}
	if i := slices.IndexFunc(o.kinds, func(k *Kind) bool { return k.Kind == object.Kind }); i >= 0 {
		kind = o.kinds[i]
	}
	return Target{Kind: kind, Parent: object.Parent, Name: object.Name, qualified: true}
}

func (o *eventsOptions) print(events []meta.ObjectEvent) error {
	if o.order != nil {
		if err := cmdutil.SortBy(events, o.order, func(e meta.ObjectEvent) any { return e }); err != nil {
			return err
		}
	}
	if o.output.Tabular() {
		return o.printTable(events)
	}
	asList := !o.watch || o.output.HasColumns()
	if asList && o.output.Structured() {
		return o.output.Print(map[string]any{"items": events, "total": len(events)})
	}
	for _, e := range events {
		if !o.output.Structured() {
			o.Printf("%s\n", o.involved(e))
		} else if err := o.output.Print(e); err != nil {
			return err
		}
	}
	return nil
}

func (o *eventsOptions) printTable(events []meta.ObjectEvent) error {
	if len(events) == 0 {
		if !o.watch {
			o.Notef("No events found.\n")
		}
		return nil
	}
	if o.table == nil {
		o.table = &ui.Table{}
		if !o.output.NoHeaders {
			o.table.Add("LAST SEEN", "TYPE", "REASON", "OBJECT", "MESSAGE")
		}
	}
	for _, e := range events {
		t := o.involved(e)
		if len(t.Kind.AlternateNames) > 0 && o.output.Format != "wide" {
			t.Name = cmp.Or(e.InvolvedObject.Title, t.Name)
		}
		o.table.Add(lastSeen(e, o.Now()), e.Type, e.Reason, t.String(), e.Message)
	}
	_, err := io.WriteString(o.Out, o.table.Flush())
	return err
}

// lastSeen returns the age of e and, if it was repeated, how often.
func lastSeen(e meta.ObjectEvent, now time.Time) string {
	seen := ui.Since(e.LastTimestamp, now)
	if e.Count > 1 {
		seen += fmt.Sprintf(" (x%d over %s)", e.Count, ui.Since(e.FirstTimestamp, now))
	}
	return seen
}
