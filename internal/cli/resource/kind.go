// Package resource implements the verbs that work on every kind: get, describe, apply and so on.
// They operate on unstructured objects and learn the kinds from the server's discovery endpoint.
// APIs that do not use the metadata/spec/status shape plug in through [Collection].
package resource

import (
	"context"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/ui"
)

// Kind is a resource type and its client-side behavior.
type Kind struct {
	meta.APIResource
	Hooks

	// Open returns the objects of parent, or all objects if parent is empty.
	Open func(c *client.Client, parent string) Collection
	// ListsAcrossParents means that Open accepts an empty parent for List and Watch, although
	// names are unique only within a parent.
	ListsAcrossParents bool
	// DefaultParent is the parent of an object that was named without one.
	DefaultParent string
	// Type is the Go type that explain documents if the kind has no SchemaPath.
	Type reflect.Type

	client *client.Client
	parent *Kind
	env    *cmdutil.Env
}

// Hooks customize the generic verbs for one kind. All fields are optional.
type Hooks struct {
	// DefaultLimit bounds the lists of kinds that record history.
	DefaultLimit int
	// HiddenFields are the spec keys, at any depth, whose values describe omits.
	HiddenFields []string
	// DeleteFlags are the kind-specific flags of the delete command that the kind accepts.
	DeleteFlags []string
	// AlwaysQualified prints names as PARENT/NAME even if the user selected the parent.
	AlwaysQualified bool
	// ListsDeleted means that get can print deleted objects, which no longer have a valid spec. Commands
	// that read manifests skip them.
	ListsDeleted bool

	// Prepare adapts the kind to the current user, before a command that names it.
	Prepare func(context.Context, *client.Client, *Kind) error
	// Matches reports whether desired, which has no name, refers to the existing object live.
	Matches func(desired, live *meta.Object) bool
	// MatchedEarlier reports whether Matches was once true. It must be set together with Matches.
	MatchedEarlier func(desired, live *meta.Object) bool
	// Normalize rewrites desired into the form that Get returns.
	Normalize func(ctx context.Context, c *client.Client, desired, live *meta.Object) error
	// EncodeSpec converts the shorthands in the spec of a manifest to what the server accepts.
	EncodeSpec func(json.RawMessage) json.RawMessage
	// MakePortable replaces the names in o that only this server knows, before get prints it as YAML or JSON.
	MakePortable func(ctx context.Context, c *client.Client, o *meta.Object) error
	// ConfirmLabels follows the label command, for a kind in which setting a label to its current value
	// can have an effect. It reports whether it had one.
	ConfirmLabels func(ctx context.Context, c *client.Client, name string, labels map[string]*string) (bool, error)
	// Describe appends to the generic description.
	Describe func(context.Context, *client.Client, *ui.Description, *meta.Object) error
	// Hint returns advice to print after a non-empty table.
	Hint func([]meta.Object) string
	// DeleteNote returns what to print when the deletion of an object has been accepted.
	DeleteNote func(*meta.Object) string
	// Footnote is printed after the table, even an empty one, unless several kinds are listed.
	Footnote string
	// Wait replaces the generic wait loop in order to show progress.
	Wait func(ctx context.Context, c *client.Client, name string, goal Goal) error
}

// scoped reports whether names are unique only within a parent.
func (k *Kind) scoped() bool { return k.Parent != "" && k.Path == "" }

func (k *Kind) require(verb meta.Verb) error {
	if !k.Supports(verb) {
		return fmt.Errorf("%s do not support %s", k.Plural, verb)
	}
	return nil
}

// hasName reports whether word is one of the kind's names. It ignores case and hyphens, so that
// "NodeGroups" matches "node-groups".
func (k *Kind) hasName(word string) bool {
	return slices.ContainsFunc(append([]string{k.Kind, k.Singular, k.Plural}, k.ShortNames...), func(name string) bool {
		return strings.EqualFold(strings.ReplaceAll(name, "-", ""), strings.ReplaceAll(word, "-", ""))
	})
}

// Registry resolves kinds for one invocation of the CLI. It is not safe for concurrent use.
type Registry struct {
	*cmdutil.Env
	adapters []*Kind
	hooks    map[string]Hooks
	kinds    []*Kind

	recursive bool // the -R flag
	// allowedDirs is the value of --allow-files-in.
	allowedDirs []string
}

// NewRegistry returns a registry without adapters or hooks.
func NewRegistry(env *cmdutil.Env) *Registry {
	return &Registry{Env: env, hooks: map[string]Hooks{}}
}

// Register adds kinds that discovery does not list. Parents must precede their children.
func (r *Registry) Register(kinds ...*Kind) { r.adapters = append(r.adapters, kinds...) }

// Extend sets the hooks of a discovered kind.
func (r *Registry) Extend(kind string, hooks Hooks) { r.hooks[kind] = hooks }

// Kinds returns all kinds, parents first. The first call queries the server.
func (r *Registry) Kinds(ctx context.Context) ([]*Kind, error) {
	if r.kinds != nil {
		return r.kinds, nil
	}
	c, err := r.Client()
	if err != nil {
		return nil, err
	}
	discovered, err := c.APIResources(ctx)
	if err != nil {
		return nil, err
	}
	for _, api := range discovered {
		open := func(c *client.Client, parent string) Collection { return OpenPath(c, api.CollectionPath(parent)) }
		r.kinds = append(r.kinds, &Kind{APIResource: api, Hooks: r.hooks[api.Kind], Open: open})
	}
	r.kinds = append(r.kinds, r.adapters...)
	byKind := map[string]*Kind{}
	for _, k := range r.kinds {
		k.client = c
		k.env = r.Env
		k.parent = byKind[k.Parent]
		byKind[k.Kind] = k
	}
	return r.kinds, nil
}

// Lookup returns the kind with the given name, plural or short name. The first lookup of a kind runs
// its Prepare hook.
func (r *Registry) Lookup(ctx context.Context, word string) (*Kind, error) {
	kinds, err := r.Kinds(ctx)
	if err != nil {
		return nil, err
	}
	for _, k := range kinds {
		if !k.hasName(word) {
			continue
		}
		if prepare := k.Prepare; prepare != nil {
			k.Prepare = nil
			err = prepare(ctx, k.client, k)
		}
		return k, err
	}
	if isKubernetesKind(word) {
		return nil, fmt.Errorf("unknown resource type %q; for what runs inside a cluster, use kubectl with 'freehold kubeconfig TENANT'", word)
	}
	var similar []string
	for _, k := range kinds {
		if strings.HasSuffix(k.Plural, "-"+word) || strings.HasSuffix(k.Singular, "-"+word) {
			similar = append(similar, k.Plural)
		}
	}
	if len(similar) > 0 {
		return nil, fmt.Errorf("unknown resource type %q; did you mean %s?", word, strings.Join(similar, " or "))
	}
	return nil, fmt.Errorf("unknown resource type %q; run 'freehold api-resources' for a list", word)
}

func isKubernetesKind(word string) bool {
	return slices.ContainsFunc([]string{
		"pod", "po", "deployment", "deploy", "service", "svc", "namespace", "ns", "configmap", "cm", "ingress", "ingresses",
		"statefulset", "sts", "daemonset", "ds", "replicaset", "job", "cronjob", "persistentvolumeclaim", "pvc", "pv",
	}, func(name string) bool { return strings.EqualFold(word, name) || strings.EqualFold(word, name+"s") })
}

// Commands returns the generic verbs, except for [Registry.CreateCommand].
func (r *Registry) Commands() []*cobra.Command {
	return []*cobra.Command{
		r.getCommand(), r.watchCommand(), r.describeCommand(), r.applyCommand(), r.diffCommand(),
		r.editCommand(), r.patchCommand(), r.labelCommand(), r.deleteCommand(), r.waitCommand(),
		r.annotateCommand(), r.eventsCommand(), r.explainCommand(), r.apiResourcesCommand(),
	}
}
