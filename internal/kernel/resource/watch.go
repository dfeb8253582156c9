package resource

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"reflect"

	"github.com/danielgtaylor/huma/v2"
	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/watch"
)

type collectionWatchInput struct {
	watch.Options
	rest.Selectors
}

type parentWatchInput struct {
	watch.Options
	Scope string `query:"scope" doc:"With all, also report the objects that this one owns. Each event then has a kind."`
}

func (d *Definition[S, T]) watchPart(ctx context.Context, s store.Store, q store.Query, reveal bool) watch.Part {
	return watch.Part{Query: q, Kind: d.Kind, Privileged: reveal, Render: func(stored *store.Object) (any, error) {
		obj, err := d.objects().Decode(stored)
		if err != nil {
			return nil, err
		}
		out := d.render(obj, reveal)
		if d.Join != nil {
			err = s.View(ctx, func(r store.Reader) error { return d.Join(r, &out) })
		}
		showsSecrets := reveal && !reflect.DeepEqual(out.Spec, d.Render(obj).Spec)
		if showsSecrets {
			return watch.Restricted{Object: d.convert(out), Access: d.RevealRole}, err
		}
		return d.convert(out), err
	}}
}

// part selects the objects of kind at ref, and renders them for the caller.
func (s *server) part(ctx context.Context, kind Kind, ref Ref) watch.Part {
	return kind.watchPart(ctx, s.Store, kind.Describe().query(ref), s.reveals(ctx, kind.Describe()))
}

func (c *collection) registerWatches() {
	all := watchOperation(c.collectionOperation(http.MethodGet, "watch"))
	c.describeWatch(handle(c, all, c.watchCollection), nil)

	one := watchOperation(c.objectOperation(http.MethodGet, "watch"))
	if children := c.children(); len(children) > 0 {
		c.describeWatch(handle(c, one, c.watchParent), children)
	} else {
		c.describeWatch(handle(c, one, c.watchObject), nil)
	}
}

func watchOperation(op rest.Operation) rest.Operation {
	op.Path += "/events"
	op.Description = watch.Description
	return op
}

// children returns the kinds that scope=all adds to a watch. It excludes kinds that need another
// role, and those with custom read routes, whose objects may have another shape.
func (c *collection) children() (children []Kind) {
	for _, kind := range c.kinds {
		k := kind.Describe()
		if k.Parent == c.Info && k.readRole() == c.readRole() && k.Serves(meta.VerbWatch) && k.Serves(meta.VerbGet) {
			children = append(children, kind)
		}
	}
	return children
}

func (c *collection) watchCollection(ctx context.Context, ref Ref, in *collectionWatchInput) (_ *rest.Stream, err error) {
	if c.AllowEventsName && !in.Watch {
		if out, err := c.getEventsObject(ctx, ref.Parent); !errors.Is(err, store.ErrNotFound) {
			return out, err
		}
	}
	scope := c.scope(ctx, ref)
	if scope.Parts[0].Query.Selector, err = in.Selector(); err != nil {
		return nil, err
	}
	return c.watches.Events(ctx, &in.Options, scope)
}

// getEventsObject serves the object named "events", whose path is also the collection's watch route.
func (c *collection) getEventsObject(ctx context.Context, parent string) (*rest.Stream, error) {
	var stored *store.Object
	err := c.Store.View(ctx, func(r store.Reader) (err error) {
		stored, err = c.find(r, Ref{Parent: parent, Name: "events"})
		return err
	})
	if err != nil {
		return nil, err
	}
	obj, err := c.part(ctx, c.kind, Ref{}).Render(stored)
	if restricted, ok := obj.(watch.Restricted); ok {
		obj = restricted.Object
	}
	return &rest.Stream{Body: func(hc huma.Context) {
		hc.SetHeader("Content-Type", "application/json")
		_ = json.NewEncoder(hc.BodyWriter()).Encode(obj)
	}}, err
}

func (c *collection) watchObject(ctx context.Context, ref Ref, in *watch.Options) (*rest.Stream, error) {
	return c.watches.Events(ctx, in, c.scope(ctx, ref))
}

func (c *collection) watchParent(ctx context.Context, ref Ref, in *parentWatchInput) (*rest.Stream, error) {
	scope := c.scope(ctx, ref)
	switch in.Scope {
	case "", c.Singular:
	case "all":
		scope.IncludeKind = true
		for _, child := range c.children() {
			scope.Parts = append(scope.Parts, c.part(ctx, child, Ref{Parent: ref.Name}))
		}
	default:
		return nil, Invalid(field.NotSupported(field.NewPath("scope"), Truncate(in.Scope), []string{c.Singular, "all"}))
	}
	return c.watches.Events(ctx, &in.Options, scope)
}

func (c *collection) scope(ctx context.Context, ref Ref) watch.Scope {
	return watch.Scope{
		Parts: []watch.Part{c.part(ctx, c.kind, ref)},
		Check: func(r store.Reader) (err error) {
			if ref.Name == "" {
				_, err = c.findParent(r, ref.Parent)
			} else {
				_, err = c.find(r, ref)
			}
			return err
		},
	}
}

// describeWatch adds the event schemas, which cannot be derived from the handler's types.
func (c *collection) describeWatch(op *huma.Operation, children []Kind) {
	schemas := c.api.OpenAPI().Components.Schemas
	name := c.Kind + "Event"
	object := schemas.Schema(c.kind.wireType(), true, "")
	kinds := []any{c.Kind}
	if len(children) > 0 {
		name = c.Kind + "ScopeEvent"
		object = &huma.Schema{AnyOf: []*huma.Schema{object}}
	}
	for _, child := range children {
		object.AnyOf = append(object.AnyOf, schemas.Schema(child.wireType(), true, ""))
		kinds = append(kinds, child.Describe().Kind)
	}
	schemas.Map()[name] = watch.EventSchema(name, object, kinds...)
	schemas.Map()[name+"List"] = watch.ListSchema(name, schemas.Schema(reflect.TypeFor[meta.ListMetadata](), true, ""))
	watch.Describe(op, name)
}
