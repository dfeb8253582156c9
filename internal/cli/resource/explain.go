package resource

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/ui"
)

func (r *Registry) apiResourcesCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "api-resources", Short: "List the resource types", Args: cmdutil.MaxArgs(0)}
	output := r.OutputFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		kinds, err := r.Kinds(cmd.Context())
		if err != nil {
			return err
		}
		var rows []cmdutil.Row
		for _, k := range kinds {
			rows = append(rows, cmdutil.Row{
				Name: k.Plural, Value: k.APIResource,
				Cells: []string{k.Plural, strings.Join(k.ShortNames, ","), k.Kind, k.Parent},
				Wide:  []string{fmt.Sprint(k.Verbs)},
			})
		}
		return output.PrintRows(cmdutil.Row{Name: "resource types", Cells: []string{"NAME", "SHORTNAMES", "KIND", "PARENT"}, Wide: []string{"VERBS"}}, rows)
	}
	return cmd
}

func (r *Registry) explainCommand() *cobra.Command {
	var recursive bool
	cmd := &cobra.Command{
		Use:               "explain KIND[.FIELD...]",
		Short:             "Show the documentation of a resource type and its fields",
		Example:           "  freehold explain stream.spec\n  freehold explain tenant.spec.plugins.cni",
		Args:              cmdutil.ExactArgs("KIND"),
		ValidArgsFunction: r.completeKinds,
		RunE: func(cmd *cobra.Command, args []string) error {
			kind, field, _ := strings.Cut(args[0], ".")
			k, err := r.Lookup(cmd.Context(), kind)
			if err != nil {
				return err
			}
			s, err := k.schemaAt(cmd.Context(), field)
			if err != nil {
				return err
			}
			r.Printf("KIND:    %s\n", k.Kind)
			if field != "" {
				r.Printf("FIELD:   %s <%s>\n", field, s.typeName())
			}
			r.Printf("%s", s.explain(recursive))
			return nil
		},
	}
	cmd.Flags().BoolVar(&recursive, "recursive", false, "list nested fields instead of descriptions")
	return cmd
}

// schema is the subset of JSON Schema that explain uses.
type schema struct {
	Type        any                `json:"type"` // a name, or a list such as ["array", "null"]
	Description string             `json:"description"`
	Enum        []any              `json:"enum"`
	Required    []string           `json:"required"`
	ReadOnly    bool               `json:"readOnly"`
	Items       *schema            `json:"items"`
	Properties  map[string]*schema `json:"properties"`
}

// schemaAt returns the schema of the field at a dotted path, or of the kind if field is empty.
func (k *Kind) schemaAt(ctx context.Context, field string) (*schema, error) {
	s := &schema{}
	if k.Type != nil {
		s = schemaOf(k.Type)
	} else if err := k.client.Schema(ctx, &k.APIResource, s); err != nil {
		return nil, err
	}
	if field == "" {
		s.Description = k.Description
		return s, nil
	}
	for name := range strings.SplitSeq(field, ".") {
		object := cmp.Or(s.Items, s) // the fields of an array are those of its elements
		s = object.Properties[name]
		if s == nil {
			return nil, fmt.Errorf("%s has no field %q", k.Kind, field)
		}
	}
	return s, nil
}

// schemaOf derives a schema from the json, doc and enum tags of a Go type.
func schemaOf(t reflect.Type) *schema {
	switch {
	case t.Kind() == reflect.Pointer:
		return schemaOf(t.Elem())
	case t.Kind() == reflect.Slice:
		return &schema{Type: "array", Items: schemaOf(t.Elem())}
	case t.Kind() == reflect.String, t == reflect.TypeFor[time.Time]():
		return &schema{Type: "string"}
	case t.Kind() == reflect.Bool:
		return &schema{Type: "boolean"}
	case t.ConvertibleTo(reflect.TypeFor[float64]()):
		return &schema{Type: "number"}
	case t.Kind() != reflect.Struct:
		return &schema{Type: "object"}
	}
	s := &schema{Type: "object", Properties: map[string]*schema{}}
	for _, f := range reflect.VisibleFields(t) {
		name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		if name == "" || name == "-" {
			continue
		}
		field := schemaOf(f.Type)
		field.Description = f.Tag.Get("doc")
		field.ReadOnly = f.Tag.Get("readOnly") == "true"
		for value := range strings.FieldsSeq(strings.ReplaceAll(f.Tag.Get("enum"), ",", " ")) {
			field.Enum = append(field.Enum, value)
		}
		s.Properties[name] = field
	}
	return s
}

func (s *schema) typeName() string {
	if s.Items != nil {
		return "[]" + s.Items.typeName()
	}
	if names, ok := s.Type.([]any); ok && len(names) > 0 {
		return fmt.Sprint(names[0])
	}
	name, _ := s.Type.(string)
	return cmp.Or(name, "object")
}

func (s *schema) help() string {
	if len(s.Enum) == 0 {
		return s.Description
	}
	return strings.TrimSpace(fmt.Sprintf("%s One of %v.", s.Description, s.Enum))
}

func (s *schema) explain(recursive bool) string {
	var d ui.Description
	if s.help() != "" {
		d.Section("DESCRIPTION", s.help())
	}
	if fields := s.fields(recursive); fields != "" {
		d.Section("FIELDS", fields)
	}
	return d.String()
}

func (s *schema) fields(recursive bool) string {
	object := cmp.Or(s.Items, s)
	var b strings.Builder
	for _, name := range slices.Sorted(maps.Keys(object.Properties)) {
		field := object.Properties[name]
		note := ""
		if field.ReadOnly {
			note = " (read-only)"
		} else if slices.Contains(object.Required, name) {
			note = " (required)"
		}
		detail := field.help()
		if recursive {
			detail = field.fields(true)
		}
		fmt.Fprintf(&b, "%s <%s>%s\n%s", name, field.typeName(), note, ui.Indent(detail))
	}
	return b.String()
}
