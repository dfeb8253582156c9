package resource

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/labels"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

type getOptions struct {
	*Registry
	scope                  Scope
	output                 *cmdutil.Output
	query                  Query
	labels, fields         string
	sortBy                 string
	files                  *[]string
	allParents, showLabels bool
	ignoreNotFound         bool
	watch, events          bool
}

func (r *Registry) getCommand() *cobra.Command {
	o := &getOptions{Registry: r}
	cmd := o.command(&cobra.Command{
		Use:   "get KIND [NAME...] | KIND/NAME... | -f FILE",
		Short: "List resources, or get them by name",
		Long: `List resources, or get them by name. 'freehold api-resources' lists the kinds.

Select the parent of a resource with -t, -n or --user, or write its name as PARENT/NAME.
Lists cover all parents by default. 'get all' lists the editable kinds other than users.`,
		Example: `  freehold get tenants,nodes
  freehold get machines -t prod -o wide
  freehold get stream local/orders -o yaml
  freehold get streams --field-selector status.convergence=blocked
  freehold get vms --sort-by=.spec.memoryMiB -o custom-columns=NAME:.metadata.name,HOST:.status.host
  freehold get tenants -l env=prod -w`,
	})
	cmd.Flags().BoolVar(&o.ignoreNotFound, "ignore-not-found", false, "succeed if a resource does not exist")
	cmd.Flags().BoolVarP(&o.watch, "watch", "w", false, "watch for changes after listing")
	cmd.Flags().BoolVar(&o.events, "output-watch-events", false, "with -w, print the type of each event")
	cmd.Flags().StringVar(&o.sortBy, "sort-by", "", "sort by the field at this `path`, such as .metadata.createdAt")
	cmd.AddCommand(r.eventsCommand())
	return cmd
}

func (r *Registry) watchCommand() *cobra.Command {
	o := &getOptions{Registry: r, watch: true, events: true}
	return o.command(&cobra.Command{
		Use:     "watch KIND [NAME]",
		Short:   "Print changes to resources as they happen",
		Long:    "Print existing resources and then every change. Short for 'get -w --output-watch-events'.",
		Example: "  freehold watch streams\n  freehold watch tenant prod -o jsonpath='{.object.status.phase}'",
	})
}

func (o *getOptions) command(cmd *cobra.Command) *cobra.Command {
	o.scope = o.targetFlags(cmd)
	o.files = o.filenameFlag(cmd)
	o.output = o.OutputFlags(cmd)
	f := cmd.Flags()
	f.StringVarP(&o.labels, "selector", "l", "", "label selector, such as env=prod,tier!=db")
	f.StringVar(&o.fields, "field-selector", "", "field selector, such as status.phase=active")
	f.IntVar(&o.query.Limit, "limit", 0, "maximum number of results, or 0 for all; by default, only histories such as operations are limited")
	f.BoolVarP(&o.allParents, "all-tenants", "A", false, "ignore --tenant, --node and --user")
	f.BoolVar(&o.showLabels, "show-labels", false, "print labels as the last column")
	f.BoolVar(&o.query.ShowDeleted, "show-deleted", false, "include deleted streams, whose generation the server retains")
	cmd.RunE = o.run
	return cmd
}

func (o *getOptions) targets(ctx context.Context, args []string) ([]Target, error) {
	if len(*o.files) > 0 {
		return o.targetsOrFiles(ctx, args, *o.files, o.scope, true)
	}
	if slices.Equal(args, []string{"all"}) {
		kinds, err := o.Kinds(ctx)
		if err != nil {
			return nil, err
		}
		var names []string
		for _, k := range kinds {
			inScope := o.scope.empty() || o.scope.parentOf(k) != ""
			// Only admins can list users.
			if k.Supports(meta.VerbUpdate) && k.Kind != "User" && inScope {
				names = append(names, k.Plural)
			}
		}
		if len(names) == 0 {
			return nil, cmdutil.Usagef("the selected parent has no editable kinds")
		}
		args = []string{strings.Join(names, ",")}
	}
	return o.parseTargets(ctx, args, o.scope)
}

func (o *getOptions) parseSelectors(ctx context.Context, targets []Target) (err error) {
	hasSelector := o.labels != "" || o.fields != ""
	if targets[0].Name != "" && hasSelector {
		return cmdutil.Usagef("names and selectors cannot be combined")
	}
	if o.labels != "" {
		if o.query.Labels, err = labels.Parse(o.labels); err != nil {
			return cmdutil.Usagef("invalid label selector: %w", err)
		}
	}
	if o.fields == "" {
		return nil
	}
	if o.query.Fields, err = fields.ParseSelector(o.fields); err != nil {
		return cmdutil.Usagef("invalid field selector: %w", err)
	}
	// A misspelled field or value would silently match nothing.
	for _, r := range o.query.Fields.Requirements() {
		s, err := targets[0].Kind.schemaAt(ctx, r.Field)
		if err != nil {
			return err
		}
		isEnum := s.typeName() == "string" && len(s.Enum) > 0
		if isEnum && r.Value != "" && !slices.Contains(s.Enum, any(r.Value)) {
			return cmdutil.Usagef("%s must be one of %v, not %q", r.Field, s.Enum, r.Value)
		}
	}
	return nil
}

// sortPath parses --sort-by, whose field must exist in one of the kinds. It returns nil if there is
// nothing to sort.
func (o *getOptions) sortPath(ctx context.Context, targets []Target) (*cmdutil.Path, error) {
	if o.sortBy == "" {
		return nil, nil
	}
	if o.watch {
		o.Notef("Warning: --sort-by does not apply to a watch.\n")
		return nil, nil
	}
	var invalid error
	for _, t := range targets {
		s, err := t.Kind.schemaAt(ctx, "")
		if err != nil {
			return nil, fmt.Errorf("read the schema of %s: %w", t.Kind.Plural, err)
		}
		path, _, err := s.parsePath(o.sortBy)
		if err == nil {
			return path, nil
		}
		invalid = cmp.Or(invalid, err)
	}
	return nil, cmdutil.Usagef("--sort-by: %w", invalid)
}

// listed is an object and the target that it was read from.
type listed struct {
	from   Target
	object *meta.Object
}

// addSorted buffers objects, after sorting and limiting them if order is not nil.
func (p *printer) addSorted(objects []listed, order *cmdutil.Path) error {
	if order != nil {
		if err := cmdutil.SortBy(objects, order, func(l listed) any { return l.from.Kind.document(l.object) }); err != nil {
			return err
		}
		if p.query.Limit > 0 {
			objects = objects[:min(p.query.Limit, len(objects))]
		}
	}
	for _, l := range objects {
		p.add(l.from, l.object, "")
	}
	return nil
}

func (o *getOptions) run(cmd *cobra.Command, args []string) error {
	ctx := cmd.Context()
	if o.allParents {
		for _, value := range o.scope {
			*value = ""
		}
	}
	targets, err := o.targets(ctx, args)
	if err != nil {
		return err
	}
	if err := o.parseSelectors(ctx, targets); err != nil {
		return err
	}
	order, err := o.sortPath(ctx, targets)
	if err != nil {
		return err
	}
	queryFor := func(t Target) Query {
		q := o.query
		q.Brief = !o.output.Structured() && q.Fields == nil && order == nil
		q.ShowRemains = true
		q.OnRetry = o.RetryWarner()
		if !cmd.Flags().Changed("limit") {
			q.Limit = t.Kind.DefaultLimit
		} else if order != nil {
			q.Limit = 0 // the limit applies after sorting
		}
		return q
	}
	p := &printer{getOptions: o}
	p.showKind = slices.ContainsFunc(targets, func(t Target) bool { return t.Kind != targets[0].Kind })
	if o.watch {
		if len(targets) > 1 {
			return cmdutil.Usagef("only one resource or resource type can be watched")
		}
		return p.printWatch(ctx, targets[0], queryFor(targets[0]))
	}
	var hints string
	var objects []listed
	err = forEach(ctx, o.Registry, targets, func(t Target) error {
		items, err := t.read(ctx, queryFor(t))
		if o.ignoreNotFound && client.IsNotFound(err) {
			return nil
		}
		if err != nil {
			return err
		}
		for i := range items {
			if t.Kind.MakePortable != nil && (o.output.Format == "yaml" || o.output.Format == "json") {
				if err := t.Kind.MakePortable(ctx, t.Kind.client, &items[i]); err != nil {
					return err
				}
			}
			objects = append(objects, listed{t, &items[i]})
		}
		if !p.showKind {
			hints += t.hint(items) + t.Kind.Footnote
		} else if len(items) > 0 {
			hints += t.hint(items)
		}
		return nil
	})
	if err != nil && len(targets) == 1 {
		return err
	}
	if err == nil && p.showKind && len(objects) == 0 && !o.ignoreNotFound {
		hints = "No resources found.\n"
	}
	if err := p.addSorted(objects, order); err != nil {
		return err
	}
	asList := len(targets) > 1 || targets[0].Name == ""
	printErr := p.flush(asList)
	if o.output.Tabular() {
		o.Notef("%s", hints)
	}
	return cmp.Or(printErr, err)
}

func (t Target) hint(items []meta.Object) string {
	switch {
	case len(items) == 0 && t.Parent != "":
		return fmt.Sprintf("No %s found in %s.\n", t.Kind.Plural, t.Parent)
	case len(items) == 0:
		return fmt.Sprintf("No %s found.\n", t.Kind.Plural)
	case t.Kind.Hint != nil:
		return t.Kind.Hint(items)
	}
	return ""
}
