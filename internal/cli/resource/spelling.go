package resource

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"k8s.io/client-go/util/jsonpath"

	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/kernel/spelling"
)

// suggest returns the end of an error about word: the closest valid word or, if none is close, all.
func suggest(word string, valid []string) string {
	if best := spelling.Closest(word, valid, min(2, len(word)/2)); best != "" {
		return fmt.Sprintf("did you mean %q?", best)
	}
	return "use one of " + strings.Join(valid, ", ")
}

func containsFold(words []string, word string) bool {
	return slices.ContainsFunc(words, func(w string) bool { return strings.EqualFold(w, word) })
}

// documentedValues matches the description of a field whose values the server sets, but does not enforce.
var documentedValues = regexp.MustCompile(`\bOne of ((?:\w+, )*\w+) or (\w+)\.`)

// values returns all values that the field can have, or nil if they are not known.
func (s *schema) values() (values []string) {
	if s.typeName() == "boolean" {
		return []string{"true", "false"}
	}
	for _, value := range s.Enum {
		values = append(values, fmt.Sprint(value))
	}
	if match := documentedValues.FindStringSubmatch(s.Description); values == nil && match != nil {
		return append(strings.Split(match[1], ", "), match[2])
	}
	return values
}

// checkValue returns an error if the field can never have the value.
func (s *schema) checkValue(value string) error {
	if valid := s.values(); valid != nil && !slices.Contains(valid, value) {
		return fmt.Errorf("the value is never %q; %s", value, suggest(value, valid))
	}
	return nil
}

// field returns the schema of a property, or an empty one.
func (s *schema) field(name string) *schema {
	if property := s.Properties[name]; property != nil {
		return property
	}
	return &schema{}
}

// parsePath parses a field path, and returns it with the result of [schema.follow].
func (s *schema) parsePath(text string) (*cmdutil.Path, *schema, error) {
	path, err := cmdutil.ParsePath(text)
	if err != nil {
		return nil, nil, err
	}
	field, err := s.follow(path.Steps)
	return path, field, err
}

// follow returns the schema of what a JSONPath expression selects, or an error if it can never select
// anything. The schema is empty if it is not known, as below a map.
func (s *schema) follow(steps []jsonpath.Node) (_ *schema, err error) {
	for _, step := range steps {
		isOpen := s.typeName() == "object" && len(s.Properties) == 0
		if isOpen {
			return &schema{}, nil
		}
		switch step := step.(type) {
		case *jsonpath.FieldNode:
			s, err = s.followField(step.Value)
		case *jsonpath.ArrayNode, *jsonpath.FilterNode:
			if s.Items == nil {
				return nil, fmt.Errorf("cannot index a value of type %s", s.typeName())
			}
			s = s.Items
			if filter, ok := step.(*jsonpath.FilterNode); ok {
				err = s.checkFilter(filter)
			}
		default:
			return &schema{}, nil
		}
		if err != nil {
			return nil, err
		}
	}
	return s, nil
}

func (s *schema) followField(name string) (*schema, error) {
	switch {
	case s.Properties[name] != nil:
		return s.Properties[name], nil
	case s.Items != nil:
		return nil, fmt.Errorf("a list has no field %q; select an element first, such as [0]", name)
	case len(s.Properties) == 0:
		return nil, fmt.Errorf("a value of type %s has no field %q", s.typeName(), name)
	}
	return nil, fmt.Errorf("there is no field %q; %s", name, suggest(name, slices.Sorted(maps.Keys(s.Properties))))
}

// checkFilter checks a filter such as [?(@.type=="Ready")] against the schema of an element.
func (s *schema) checkFilter(filter *jsonpath.FilterNode) error {
	compared, err := s.follow(filter.Left.Nodes)
	if err != nil || filter.Operator != "==" || len(filter.Right.Nodes) != 1 {
		return err
	}
	if text, ok := filter.Right.Nodes[0].(*jsonpath.TextNode); ok {
		return compared.checkValue(text.Text)
	}
	return nil
}
