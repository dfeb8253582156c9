package bento

import (
	"errors"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	"freehold.dev/freehold/internal/agent/engine/strict"
)

const referenceBody = `([\w.]+)(?::((?:\$\{[^}]+\}|[^}])*))?`

// reference matches ${NAME}, ${NAME:default} and the escaped form ${{NAME}}. Syntactically, a secret
// reference is the variable "secret" with a default.
var reference = regexp.MustCompile(`\$\{` + referenceBody + `\}|\$\{\{` + referenceBody + `\}\}`)

// use is one reference in a value.
type use struct {
	// text is the reference itself. before and after are the text around it.
	text, before, after string
	// name is empty for a secret.
	name       string
	hasDefault bool
	at         position
}

func (u use) isSecret() bool { return u.name == "" }

// expand returns v's text with its references replaced by get, which returns false to select the
// default. Text from get is never searched for references.
func expand(v *value, get func(use) (string, bool)) (string, *lexer) {
	var out strings.Builder
	l := newLexer(v.field)
	literal := func(s string) {
		l.scan(s)
		out.WriteString(s)
	}
	var each func(s string, depth int)
	each = func(s string, depth int) {
		end := 0
		for _, m := range reference.FindAllStringSubmatchIndex(s, -1) {
			literal(s[end:m[0]])
			end = m[1]
			u := use{text: s[m[0]:end], before: s[:m[0]], after: s[end:], at: l.at}
			// m[2:4] locates the name and m[4:6] the default. The escaped form has neither.
			if m[2] < 0 {
				literal("$" + u.text[2:len(u.text)-1])
				continue
			}
			if !strings.HasPrefix(u.text, "${secret:") {
				u.name, u.hasDefault = s[m[2]:m[3]], m[4] >= 0
			}
			if replacement, ok := get(u); ok || !u.hasDefault {
				out.WriteString(replacement)
			} else if fallback := s[m[4]:m[5]]; depth > 0 {
				literal(fallback) // references nest only one level deep
			} else if u.text == s && v.node.Style == 0 {
				// The reference is the whole value, and is not quoted in the YAML.
				each(unquote(fallback), depth+1)
			} else {
				each(fallback, depth+1)
			}
		}
		literal(s[end:])
	}
	each(v.node.Value, 0)
	return out.String(), l
}

// unquote decodes s if it is a quoted YAML string. Bento reads the default in ${NAME:""} that way.
func unquote(s string) string {
	if strings.HasPrefix(s, `"`) || strings.HasPrefix(s, "'") {
		if n, lints := strict.Parse(s); len(lints) == 0 && n.Kind == yaml.ScalarNode {
			return n.Value
		}
	}
	return s
}

var numberOrBool = regexp.MustCompile(`^(true|false|-?(0|[1-9]\d{0,17})(\.\d+)?)$`)

// assign stores s in v's node, as the type that the field requires.
func (v *value) assign(s string) error {
	n, f := v.node, v.field
	n.Value, n.Tag = s, "!!str"
	switch {
	case f.Kind == "array" || f.Kind == "map":
		return v.assignCollection(s)
	case f.Type == "int" || f.Type == "float" || f.Type == "bool":
		n.Value = strings.TrimSpace(s)
		n.Tag = tagOf(n.Value)
	case f.Type != "string" && n.Style == 0 && numberOrBool.MatchString(s):
		n.Tag = tagOf(s)
	}
	return nil
}

// tagOf returns the type that s has in YAML.
func tagOf(s string) string {
	if s == "" {
		return "!!null"
	}
	if n, lints := strict.Parse(s); len(lints) == 0 && n.Kind == yaml.ScalarNode && n.Value == s {
		return n.Tag
	}
	return "!!str"
}

func (v *value) assignCollection(s string) error {
	kind := yaml.SequenceNode
	invalid := errors.New("must be a list of values, such as [a, b]")
	if v.field.Kind == "map" {
		kind = yaml.MappingNode
		invalid = errors.New("must be a map of values, such as {a: b}")
	}
	var items []*yaml.Node
	switch trimmed := strings.TrimSpace(s); {
	case trimmed == "":
	case kind == yaml.SequenceNode && !(strings.HasPrefix(trimmed, "[") && strings.HasSuffix(trimmed, "]")):
		// A value without brackets becomes a list of one item.
		item := &value{node: newScalar("", ""), field: v.field.element()}
		_ = item.assign(s) // fails only for collections
		items = append(items, item.node)
	default:
		parsed, lints := strict.Parse(s)
		notScalar := func(c *yaml.Node) bool { return c.Kind != yaml.ScalarNode }
		if len(lints) > 0 || parsed.Kind != kind || slices.ContainsFunc(parsed.Content, notScalar) {
			return invalid
		}
		items = parsed.Content
	}
	for _, item := range items {
		item.Line, item.Column = v.node.Line, v.node.Column
	}
	v.node.Kind = kind
	v.node.Tag = ""
	v.node.Value = ""
	v.node.Content = items
	return nil
}
