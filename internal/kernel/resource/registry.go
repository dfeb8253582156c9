package resource

import (
	"context"
	"reflect"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/watch"
)

// Kind is a [Definition] with any spec and status type.
type Kind interface {
	// Describe returns the kind's names and other properties.
	Describe() *Info

	register(*collection)
	watchPart(context.Context, store.Store, store.Query, bool) watch.Part
	summarize(store.Reader, *store.Object) (*meta.Summary, any, error)
	cascade(store.Reader, Losses) ([]meta.Consequence, error)
	wireType() reflect.Type
	manifestKind() ManifestKind
}

// Registry lists the kinds of a server, parents before their children.
type Registry []Kind

// StoreKinds returns the kinds to open the store with.
func (r Registry) StoreKinds() []store.Kind {
	kinds := make([]store.Kind, len(r))
	for i, k := range r {
		kinds[i] = k.Describe().Storage
	}
	return kinds
}

// Config holds the dependencies of the generated routes. All fields are required.
type Config struct {
	// Store holds the objects. Writes are audited if it is wrapped by the audit package.
	Store store.Store
	// Authorize returns an error unless the caller has the given role.
	Authorize func(context.Context, rest.Access) error
}

type server struct {
	Config
	api     *rest.API
	kinds   Registry
	watches *watch.Server
	limiter *ratelimit.Queue
}

// reveals reports whether the caller may see the secrets in objects of kind k.
func (s *server) reveals(ctx context.Context, k *Info) bool {
	return k.RevealRole != "" && s.Authorize(ctx, k.RevealRole) == nil
}

// Register adds the routes of all kinds, and the discovery routes, to the API that owns /api/v1.
func (r Registry) Register(api *rest.API, config Config) {
	s := &server{
		Config:  config,
		api:     api,
		kinds:   r,
		watches: watch.NewServer(config.Store),
		limiter: ratelimit.NewQueue(slowWrites, slowWait),
	}
	for _, kind := range r {
		info := kind.Describe()
		// A kind with an optional parent is served twice: at the top level and below the parent.
		if !info.Nested() {
			kind.register(&collection{server: s, Info: info, kind: kind})
		}
		if info.Parent != nil {
			kind.register(&collection{server: s, Info: info, kind: kind, parentParam: info.Parent.pathParam()})
		}
	}
	s.registerDiscovery()
}

func (d *Definition[S, T]) wireType() reflect.Type {
	return reflect.TypeOf(d.convert(meta.Resource[S, T]{}))
}

// deleteOrphans keeps a new parent from inheriting the children of an earlier one with the same
// name. It skips kinds with finalizers, whose deletion would make a controller destroy something.
func (r Registry) deleteOrphans(tx store.Tx, parent *Info, name string) error {
	for _, q := range r.orphanQueries(parent, name) {
		orphans, err := tx.List(q)
		if err != nil {
			return err
		}
		for _, obj := range orphans.Objects {
			if _, err := tx.Delete(obj.Kind, obj.Name, 0); err != nil {
				return err
			}
		}
	}
	return nil
}

// orphanQueries returns the queries of [Registry.deleteOrphans].
func (r Registry) orphanQueries(parent *Info, name string) (queries []store.Query) {
	for _, kind := range r {
		k := kind.Describe()
		if k.Parent == parent && k.Nested() && len(k.Finalizers) == 0 {
			queries = append(queries, k.query(Ref{Parent: name}))
		}
	}
	return queries
}
