package resource

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

// Target identifies an object or, if Name is empty, a collection.
type Target struct {
	Kind         *Kind
	Parent, Name string
	qualified    bool   // print the parent, because no flag selects it
	displayName  string // printed in place of Name, if set
}

// String returns KIND/NAME or KIND/PARENT/NAME.
func (t Target) String() string {
	if t.Kind.scoped() && (t.qualified || t.Kind.AlwaysQualified) {
		return t.Kind.Singular + "/" + t.Parent + "/" + t.Name
	}
	return t.Kind.Singular + "/" + cmp.Or(t.displayName, t.Name, "(new)")
}

// displayNameOf returns the name to show in place of that of o, or "".
func (k *Kind) displayNameOf(o *meta.Object) string {
	if k.DisplayName == "" {
		return ""
	}
	return evaluate(k.DisplayName, unstructured(o))
}

// sortByDisplayName sorts objects by parent and display name. The server sorts them by ID.
func (k *Kind) sortByDisplayName(items []meta.Object) {
	keys := map[string]string{}
	for _, o := range items {
		keys[o.Metadata.Name] = o.Metadata.Labels[k.ParentLabel] + "/" + k.displayNameOf(&o)
	}
	slices.SortStableFunc(items, func(a, b meta.Object) int { return cmp.Compare(keys[a.Metadata.Name], keys[b.Metadata.Name]) })
}

func (k *Kind) targetOf(o *meta.Object) Target {
	t := Target{Kind: k, Name: o.Metadata.Name}
	if k.scoped() {
		t.Parent = o.Metadata.Labels[k.ParentLabel]
	}
	return t
}

func (t Target) collection() Collection { return t.Kind.Open(t.Kind.client, t.Parent) }

// Get returns the object.
func (t Target) Get(ctx context.Context) (*meta.Object, error) {
	return t.collection().Get(ctx, t.Name)
}

// read returns the named object, or the objects of the collection that match q.
func (t Target) read(ctx context.Context, q Query) ([]meta.Object, error) {
	if t.Name == "" {
		return t.Kind.List(ctx, t.Parent, q)
	}
	o, err := t.Get(ctx)
	if err != nil {
		return nil, err
	}
	return []meta.Object{*o}, nil
}

// Scope holds the values of the flags that select a parent, by the parent's kind.
type Scope map[string]*string

// ScopeFlags adds a flag for each of the given parent kinds, by default Tenant, Node and User.
// Children of other kinds are addressed as PARENT/NAME.
func (r *Registry) ScopeFlags(cmd *cobra.Command, parents ...string) Scope {
	if len(parents) == 0 {
		parents = []string{"Tenant", "Node", "User"}
	}
	shorthands := map[string]string{"Tenant": "t", "Node": "n"}
	scope := Scope{}
	for _, kind := range parents {
		name := strings.ToLower(kind)
		scope[kind] = cmd.Flags().StringP(name, shorthands[kind], "", name+" that the resources belong to")
		_ = cmd.RegisterFlagCompletionFunc(name, r.CompleteNames(kind, nil))
	}
	return scope
}

func (s Scope) parentOf(k *Kind) string {
	if value := s[k.Parent]; value != nil {
		return *value
	}
	return ""
}

// check rejects a flag that would be ignored, such as -n typed out of kubectl habit.
func (s Scope) check(targets []Target) error {
	for kind, value := range s {
		if *value != "" && !slices.ContainsFunc(targets, func(t Target) bool { return t.Kind.Parent == kind }) {
			k := targets[0].Kind
			remedy := ""
			if s[k.Parent] != nil {
				remedy = fmt.Sprintf("; use --%s %s", strings.ToLower(k.Parent), *value)
			}
			return cmdutil.Usagef("--%s does not apply to %s%s", strings.ToLower(kind), k.Plural, remedy)
		}
	}
	return nil
}

func (s Scope) empty() bool {
	for _, value := range s {
		if *value != "" {
			return false
		}
	}
	return true
}

// Resolve returns the target for NAME or PARENT/NAME. An empty NAME selects the collection.
// The object need not exist.
func (r *Registry) Resolve(ctx context.Context, kind, name string, scope Scope) (Target, error) {
	k, err := r.Lookup(ctx, kind)
	if err != nil {
		return Target{}, err
	}
	t := Target{Kind: k, Parent: scope.parentOf(k), Name: name}
	t.qualified = t.Parent == ""
	if parent, child, ok := strings.Cut(name, "/"); ok {
		if k.Parent == "" || parent == "" || strings.Contains(child, "/") {
			return t, cmdutil.Usagef("invalid %s name %q", k.Singular, name)
		}
		if t.Parent != "" && t.Parent != parent {
			return t, cmdutil.Usagef("%s conflicts with --%s %s", name, k.parent.Singular, t.Parent)
		}
		t.Parent, t.Name = parent, child
	}
	switch {
	case t.Name == "":
	case k.scoped() && t.Parent == "" && k.DefaultParent != "":
		t.Parent = k.DefaultParent
	case k.scoped() && t.Parent == "":
		err = t.missingParent(scope)
	case len(k.AlternateNames) > 0:
		return t.canonical(ctx)
	}
	return t, err
}

func (t Target) missingParent(scope Scope) error {
	parent := t.Kind.parent.Singular
	remedy := strings.ToUpper(parent) + "/" + t.Name
	if scope[t.Kind.Parent] != nil {
		remedy = "--" + parent + " or " + remedy
	}
	return cmdutil.Usagef("%s belong to a %s: use %s", t.Kind.Plural, parent, remedy)
}

// minPrefix is the length of the shortest accepted abbreviation of a name.
const minPrefix = 4

// canonical resolves an alternate name or a name prefix. It returns t if nothing matches.
func (t Target) canonical(ctx context.Context) (Target, error) {
	exact, err := t.Get(ctx)
	if err == nil {
		t.displayName = t.Kind.displayNameOf(exact)
	}
	if !client.IsNotFound(err) {
		return t, err
	}
	items, err := t.Kind.List(ctx, t.Parent, Query{})
	if err != nil && !client.IsNotFound(err) {
		return t, err
	}
	found := t
	var names []string
	for _, o := range items {
		data := unstructured(o)
		// A template whose fields are all missing yields only its literal text, which is not a name.
		matches := func(template string) bool {
			return evaluate(template, data) == t.Name && evaluate(template, map[string]any{}) != t.Name
		}
		isPrefix := len(t.Name) >= minPrefix && strings.HasPrefix(o.Metadata.Name, t.Name)
		if isPrefix || slices.ContainsFunc(t.Kind.AlternateNames, matches) {
			found.Name, found.displayName = o.Metadata.Name, t.Kind.displayNameOf(&o)
			names = append(names, path.Join(o.Metadata.Labels[t.Kind.ParentLabel], o.Metadata.Name))
		}
	}
	if len(names) <= 1 {
		return found, nil
	}
	return t, fmt.Errorf("%q is ambiguous: it matches %d %s (%s)", t.Name, len(names), t.Kind.Plural, strings.Join(names, ", "))
}

// parseTargets accepts KIND[,KIND...] [NAME...] and KIND/NAME....
func (r *Registry) parseTargets(ctx context.Context, args []string, scope Scope) ([]Target, error) {
	type reference struct{ kind, name string }
	var refs []reference
	switch {
	case len(args) == 0:
		return nil, cmdutil.Usagef("a resource type is required; run 'freehold api-resources' for a list")
	case strings.Contains(args[0], "/"):
		for _, arg := range args {
			kind, name, _ := strings.Cut(arg, "/")
			if name == "" {
				return nil, cmdutil.Usagef("%q is not of the form KIND/NAME", arg)
			}
			refs = append(refs, reference{kind, name})
		}
	case len(args) == 1:
		for kind := range strings.SplitSeq(args[0], ",") {
			refs = append(refs, reference{kind, ""})
		}
	default:
		for _, name := range args[1:] {
			refs = append(refs, reference{args[0], name})
		}
	}
	var targets []Target
	for _, ref := range refs {
		t, err := r.Resolve(ctx, ref.kind, ref.name, scope)
		if err != nil {
			return nil, err
		}
		targets = append(targets, t)
	}
	return targets, scope.check(targets)
}

// namedTargets is like parseTargets, but rejects collections.
func (r *Registry) namedTargets(ctx context.Context, args []string, scope Scope) ([]Target, error) {
	targets, err := r.parseTargets(ctx, args, scope)
	for _, t := range targets {
		if t.Name == "" {
			return nil, cmdutil.Usagef("a name is required: use %s/NAME", t.Kind.Singular)
		}
	}
	return targets, err
}

// targetFlags prepares a command whose arguments are targets of any kind.
func (r *Registry) targetFlags(cmd *cobra.Command) Scope {
	scope := r.ScopeFlags(cmd)
	cmd.ValidArgsFunction = r.completeTargets(scope)
	return scope
}

// Action sets up cmd as the KIND in "VERB KIND NAME". parent is the kind's parent, if any.
// If cmd.Args makes NAME optional, run may receive a collection.
func (r *Registry) Action(cmd *cobra.Command, parent string, run func(context.Context, *client.Client, Target) error) *cobra.Command {
	var scope Scope
	if parent != "" {
		scope = r.ScopeFlags(cmd, parent)
	}
	parse := r.parseTargets
	if cmd.Args == nil {
		cmd.Args = cmdutil.ExactArgs("NAME")
		parse = r.namedTargets
	}
	cmd.ValidArgsFunction = r.CompleteNames(cmd.Name(), scope)
	cmd.RunE = r.WithClient(func(ctx context.Context, c *client.Client, args []string) error {
		targets, err := parse(ctx, append([]string{cmd.Name()}, args...), scope)
		if err != nil {
			return err
		}
		return run(ctx, c, targets[0])
	})
	return cmd
}

// forEach calls fn for every item. It prints each error, continues, and finally returns
// [cmdutil.ErrReported]. An error that the remaining items would also get, such as a lost
// connection, is returned at once, and so is [cmdutil.ErrDeclined].
func forEach[T any](ctx context.Context, r *Registry, items []T, fn func(T) error) error {
	var result error
	for _, item := range items {
		err := fn(item)
		if err == nil {
			continue
		}
		if ctx.Err() != nil || client.IsConnect(err) || client.IsUnauthorized(err) || errors.Is(err, cmdutil.ErrDeclined) {
			return err
		}
		if !errors.Is(err, cmdutil.ErrReported) {
			cmdutil.PrintError(r.Err, err)
		}
		result = cmdutil.ErrReported
	}
	return result
}
