package resource

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"strings"

	"github.com/danielgtaylor/huma/v2"

	"freehold.dev/freehold/internal/kernel/rest"
)

// collection is a path at which a kind is served. A kind with a ParentIndex has two.
type collection struct {
	*server
	*Info
	kind Kind
	// parentParam is the path parameter that names the parent, or "" at the top level.
	parentParam string
}

func (k *Info) pathParam() string {
	if k.Parent != nil {
		return cmp.Or(k.PathParam, "id")
	}
	return cmp.Or(k.PathParam, "name")
}

func (k *Info) collectionPath(parent string) string {
	if parent == "" {
		return "/api/v1/" + k.Plural
	}
	return k.Parent.collectionPath("") + "/" + parent + "/" + k.Plural
}

func (c *collection) path() string {
	if c.parentParam == "" {
		return c.collectionPath("")
	}
	return c.collectionPath("{" + c.parentParam + "}")
}

// secondary reports whether c is a parent's view of a top-level collection.
func (c *collection) secondary() bool { return c.parentParam != "" && !c.Nested() }

func (c *collection) collectionOperation(method, verb string) rest.Operation {
	return c.operation(method, c.path(), verb, c.Plural)
}

func (c *collection) objectOperation(method, verb string) rest.Operation {
	return c.operation(method, c.path()+"/{"+c.pathParam()+"}", verb, c.Singular)
}

func (c *collection) operation(method, path, verb, noun string) rest.Operation {
	if c.secondary() {
		noun = c.Parent.Singular + "-" + noun
	}
	op := rest.Operation{
		Method: method, Path: path, ID: verb + "-" + noun, Access: c.readRole(), AnyReplica: true,
		Summary: capitalize(verb) + " " + words(noun), Tags: []string{capitalize(words(c.Plural))},
	}
	if method != http.MethodGet {
		op.Access = c.writeRole()
		op.AnyReplica = !c.WriteOnLeader
	}
	return op
}

func capitalize(s string) string { return strings.ToUpper(s[:1]) + s[1:] }

// handle registers a route and returns its OpenAPI operation. It reads and documents the path
// parameters itself, because their names vary by kind and so cannot be struct tags.
func handle[I, O any](c *collection, op rest.Operation, handler func(context.Context, Ref, *I) (*O, error)) *huma.Operation {
	if c.OperationIDs != nil {
		op.ID = c.OperationIDs.Replace(op.ID)
	}
	rest.Register(c.api, op, func(ctx context.Context, in *I) (*O, error) {
		r := rest.Request(ctx)
		return handler(ctx, Ref{Parent: r.PathValue(c.parentParam), Name: r.PathValue(c.pathParam())}, in)
	})
	item := c.api.OpenAPI().Paths[op.Path]
	byMethod := map[string]*huma.Operation{
		http.MethodGet: item.Get, http.MethodPost: item.Post, http.MethodPut: item.Put,
		http.MethodPatch: item.Patch, http.MethodDelete: item.Delete,
	}
	doc := byMethod[op.Method]
	for k := c.Info; k != nil; k = k.Parent {
		if strings.Contains(op.Path, "{"+k.pathParam()+"}") {
			doc.Parameters = slices.Insert(doc.Parameters, 0, &huma.Param{
				Name: k.pathParam(), In: "path", Required: true,
				Description: "The " + words(k.Singular) + "'s name.", Schema: &huma.Schema{Type: huma.TypeString},
			})
		}
	}
	return doc
}
