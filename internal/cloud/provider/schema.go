package provider

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"

	"github.com/danielgtaylor/huma/v2"
	"k8s.io/apimachinery/pkg/util/validation/field"
)

// schema publishes, validates and defaults a flat providerConfig.
type schema struct{ def *huma.Schema }

// newSchema derives a schema from the huma struct tags of C.
func newSchema[C any](class, description string) schema {
	def := huma.SchemaFromType(huma.NewMapRegistry("", huma.DefaultSchemaNamer), reflect.TypeFor[C]())
	def.Title = class
	def.Description = description
	def.Extensions = map[string]any{"$schema": "https://json-schema.org/draft/2020-12/schema"}
	for _, p := range def.Properties {
		p.Nullable = false // huma makes lists nullable.
	}
	return schema{def}
}

// withShortStrings limits every string to one line of 255 characters, for configs that are rendered
// into cloud resources.
func (s schema) withShortStrings() schema {
	for _, p := range s.def.Properties {
		if p.Items != nil {
			p = p.Items
		}
		if p.Type != huma.TypeString {
			continue
		}
		p.MaxLength = new(255)
		if p.Pattern == "" {
			p.Pattern = `^[^\x00-\x1f]*$`
			p.PatternDescription = "a single line"
		}
	}
	s.def.PrecomputeMessages()
	return s
}

// setDefaults validates an operator's defaults and adds them to the schema. Fields with a default
// become optional.
func (s schema) setDefaults(defaults json.RawMessage) error {
	values, errs := s.parse(defaults, field.NewPath(s.def.Title))
	if len(errs) > 0 {
		return errs.ToAggregate()
	}
	for name, v := range values {
		s.def.Properties[name].Default = v
	}
	s.def.Required = slices.DeleteFunc(s.def.Required, func(name string) bool { return values[name] != nil })
	return nil
}

// Type implements Module.
func (s schema) Type() string { return s.def.Title }

// Schema implements Module.
func (s schema) Schema() json.RawMessage {
	raw, _ := json.Marshal(s.def) // Cannot fail: the schema holds only JSON values.
	return raw
}

// Validate implements Module.
func (s schema) Validate(config json.RawMessage, _ int, at *field.Path) field.ErrorList {
	values, errs := s.parse(config, at)
	if values == nil {
		return errs
	}
	for _, name := range s.def.Required {
		if v := values[name]; v == nil || v == "" {
			errs = append(errs, field.Required(at.Child(name), s.def.Properties[name].Description))
		}
	}
	return errs
}

// parse validates and returns the fields that are set. The map is nil if config is not an object.
// Fields are validated one by one, because huma matches their names case-insensitively and reports
// missing ones without a path.
func (s schema) parse(config json.RawMessage, at *field.Path) (map[string]any, field.ErrorList) {
	values, err := decodeObject(config)
	if err != nil {
		return nil, field.ErrorList{field.Invalid(at, field.OmitValueType{}, "must be a JSON object")}
	}
	var errs field.ErrorList
	for _, name := range slices.Sorted(maps.Keys(values)) {
		var result huma.ValidateResult
		if p := s.def.Properties[name]; p == nil {
			errs = append(errs, field.Forbidden(at.Child(name), "unknown field"))
		} else if values[name] != "" || p.Type != huma.TypeString {
			huma.Validate(nil, p, huma.NewPathBuffer([]byte(name), len(name)), huma.ModeWriteToServer, values[name], &result)
		}
		for _, err := range result.Errors {
			if e, ok := errors.AsType[*huma.ErrorDetail](err); ok {
				errs = append(errs, field.Invalid(at.Child(e.Location), field.OmitValueType{}, e.Message))
			}
		}
	}
	return values, slices.CompactFunc(errs, func(a, b *field.Error) bool { return a.Field == b.Field })
}

// decode unmarshals a validated config into a struct, applying defaults.
func (s schema) decode(config json.RawMessage, into any) error {
	values, err := decodeObject(config)
	if err != nil {
		return fmt.Errorf("decode providerConfig: %w", err)
	}
	for name, p := range s.def.Properties {
		if values[name] == nil && p.Default != nil {
			values[name] = p.Default
		}
	}
	raw, err := json.Marshal(values)
	if err != nil {
		return fmt.Errorf("encode providerConfig with its defaults: %w", err)
	}
	return json.Unmarshal(raw, into)
}

// decodeObject returns the non-null fields of a config, which may be empty or null.
func decodeObject(config json.RawMessage) (map[string]any, error) {
	values := map[string]any{}
	if c := bytes.TrimSpace(config); len(c) == 0 || string(c) == "null" {
		return values, nil
	}
	err := json.Unmarshal(config, &values)
	maps.DeleteFunc(values, func(_ string, v any) bool { return v == nil })
	return values, err
}
