package resource

import (
	"cmp"
	"context"
	"maps"
	"net/http"
	"slices"
	"strings"

	"github.com/danielgtaylor/huma/v2"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
)

type schemaInput struct {
	Plural string `path:"name" doc:"The kind's plural name, such as tenants."`
}

func (s *server) registerDiscovery() {
	list := meta.APIResourceList{APIVersion: meta.APIVersion}
	schemas := map[string]*huma.Schema{}
	registry := s.api.OpenAPI().Components.Schemas
	for _, kind := range s.kinds {
		k := kind.Describe()
		list.Items = append(list.Items, k.apiResource())
		schema := inlineSchema(registry, registry.Schema(kind.wireType(), true, ""), nil)
		schema.Description = k.Description
		delete(schema.Properties, "dryRun") // part of a response, not of the object
		schemas[k.Plural] = schema
	}

	rest.Register(s.api, rest.Operation{
		Method: http.MethodGet, Path: meta.DiscoveryPath, ID: "list-api-resources", Access: rest.View, AnyReplica: true,
		Summary: "List the resource kinds", Tags: []string{"Discovery"},
	}, func(context.Context, *struct{}) (*Response[meta.APIResourceList], error) {
		return &Response[meta.APIResourceList]{list}, nil
	})
	rest.Register(s.api, rest.Operation{
		Method: http.MethodGet, Path: meta.DiscoveryPath + "/{name}/schema", ID: "get-api-resource-schema", Access: rest.View, AnyReplica: true,
		Summary: "Get the JSON Schema of a kind", Tags: []string{"Discovery"},
	}, func(_ context.Context, in *schemaInput) (*Response[any], error) {
		schema, ok := schemas[in.Plural]
		if !ok {
			return nil, rest.NotFound("resource type %q not found", Truncate(in.Plural))
		}
		return &Response[any]{schema}, nil
	})
}

func (k *Info) apiResource() meta.APIResource {
	r := meta.APIResource{
		Kind: k.Kind, Plural: k.Plural, Singular: k.Singular, ShortNames: k.ShortNames,
		Description:    k.Description,
		SchemaPath:     meta.DiscoveryPath + "/" + k.Plural + "/schema",
		Verbs:          slices.Concat(k.verbs(), k.CustomVerbs),
		ReadRole:       string(k.readRole()),
		WriteRole:      string(k.writeRole()),
		Columns:        k.columns(),
		Conditions:     k.Conditions,
		AlternateNames: k.AlternateNames,
		Manifests:      k.Manifests,
		DisplayName:    k.DisplayName,
	}
	if !k.Nested() {
		r.Path = k.collectionPath("")
	}
	if k.Parent != nil {
		r.Parent = k.Parent.Kind
		r.ParentLabel = k.ParentLabel
		r.ParentPath = k.collectionPath("{parent}")
	}
	return r
}

// columns follows kubectl's layout: the scope, name, regular columns, age and wide columns.
func (k *Info) columns() []meta.Column {
	var columns, wide []meta.Column
	if k.Nested() {
		columns = append(columns, LabelColumn(strings.ToUpper(k.Parent.Singular), k.ParentLabel))
	}
	columns = append(columns, meta.Column{Name: "NAME", JSONPath: cmp.Or(k.DisplayName, "{.metadata.name}")})
	for _, c := range k.Columns {
		if c.Wide {
			wide = append(wide, c)
		} else {
			columns = append(columns, c)
		}
	}
	columns = append(columns, meta.Column{Name: "AGE", JSONPath: "{.metadata.createdAt}", Format: meta.FormatAge})
	return append(columns, wide...)
}

// LabelColumn returns a column that shows the value of a label.
func LabelColumn(name, label string) meta.Column {
	return meta.Column{Name: name, JSONPath: "{.metadata.labels." + strings.ReplaceAll(label, ".", `\.`) + "}"}
}

// inlineSchema returns a copy of s with its references resolved. A reference to an enclosing schema
// becomes a plain object, so that recursive types terminate.
func inlineSchema(registry huma.Registry, s *huma.Schema, enclosing []string) *huma.Schema {
	if slices.Contains(enclosing, s.Ref) {
		return &huma.Schema{Type: huma.TypeObject, Description: s.Description}
	}
	out := *s
	if s.Ref != "" {
		enclosing = append(enclosing, s.Ref)
		out = *registry.SchemaFromRef(s.Ref)
		out.Description = s.Description
		out.ReadOnly = s.ReadOnly
		out.WriteOnly = s.WriteOnly
	}
	out.Properties = maps.Clone(out.Properties)
	for name, property := range out.Properties {
		out.Properties[name] = inlineSchema(registry, property, enclosing)
	}
	if out.Items != nil {
		out.Items = inlineSchema(registry, out.Items, enclosing)
	}
	if values, ok := out.AdditionalProperties.(*huma.Schema); ok {
		out.AdditionalProperties = inlineSchema(registry, values, enclosing)
	}
	return &out
}
