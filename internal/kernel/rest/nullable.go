package rest

import (
	"cmp"
	"encoding/json"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/danielgtaylor/huma/v2"
)

const schemaPrefix = "#/components/schemas/"

// nullableRegistry renders a reference that can be null as a oneOf with null, which huma does not
// support. The schemas in memory keep their plain references, for the code that follows them.
type nullableRegistry struct{ huma.Registry }

// Schema implements [huma.Registry]. It leaves out huma's error model, which huma requests for every
// operation, but which is never sent.
func (r nullableRegistry) Schema(t reflect.Type, allowRef bool, hint string) *huma.Schema {
	if t == reflect.TypeFor[huma.ErrorModel]() {
		return &huma.Schema{}
	}
	return r.Registry.Schema(t, allowRef, hint)
}

// MarshalJSON implements [json.Marshaler].
func (r nullableRegistry) MarshalJSON() ([]byte, error) {
	schemas := maps.Clone(r.Map())
	for name, schema := range schemas {
		// A handwritten schema has no type.
		if t := r.TypeFromRef(schemaPrefix + name); t != nil {
			schemas[name] = withNullableRefs(*schema, t)
		}
	}
	return json.Marshal(schemas)
}

// withNullableRefs returns a copy of s, the schema of the struct t, that allows null for each
// pointer to a struct, unless a nil pointer is omitted or the field is tagged required:"true".
func withNullableRefs(s huma.Schema, t reflect.Type) *huma.Schema {
	s.Properties = maps.Clone(s.Properties)
	for _, f := range reflect.VisibleFields(t) {
		tag := strings.Split(f.Tag.Get("json"), ",")
		name := cmp.Or(tag[0], f.Name)
		omitsNil := slices.Contains(tag[1:], "omitempty") || slices.Contains(tag[1:], "omitzero")
		canBeNull := f.Type.Kind() == reflect.Pointer && !omitsNil && f.Tag.Get("required") != "true"
		isRef := s.Properties[name] != nil && s.Properties[name].Ref != ""
		if canBeNull && isRef {
			property := *s.Properties[name]
			property.OneOf = []*huma.Schema{{Ref: property.Ref}, {Type: "null"}}
			property.Ref = ""
			s.Properties[name] = &property
		}
	}
	return &s
}
