// Package strict decodes user-written YAML or JSON and reports errors by field, line and column.
package strict

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v4"

	hubv1 "freehold.dev/freehold/api/hub"
)

const (
	maxErrors = 100
	// maxKeys limits a mapping, because the library's duplicate check takes quadratic time.
	maxKeys = 10_000
)

// Document maps field paths to source positions.
type Document struct{ root *yaml.Node }

// Decode decodes content into the value that into points to. It rejects unknown fields, duplicate
// keys, nulls and aliases. The Document is nil if there are errors.
func Decode(content string, into any) (*Document, []hubv1.Lint) {
	root, lints := Parse(content)
	if len(lints) == 0 {
		lints = checkNodes(root)
	}
	if len(lints) > 0 {
		return nil, lints
	}
	decoder := yaml.NewDecoder(strings.NewReader(content))
	decoder.KnownFields(true)
	err := decoder.Decode(into)
	if err == nil {
		// Only a Decoder detects unknown fields, but only root has the keys that checkNodes retagged.
		err = root.Decode(into)
	}
	if typeErr, ok := errors.AsType[*yaml.LoadErrors](err); ok {
		for _, e := range typeErr.Errors[:min(len(typeErr.Errors), maxErrors)] {
			lints = append(lints, hubv1.Lint{Line: e.Mark.Line, Column: e.Mark.Column, Message: describe(root, e)})
		}
		return nil, lints
	}
	if err != nil {
		return nil, []hubv1.Lint{{Line: 1, Column: 1, Message: err.Error()}}
	}
	return &Document{root}, nil
}

// LintAt returns an error at the value with the given path of keys and list indexes, or at its
// nearest ancestor if it is absent.
func (d *Document) LintAt(message string, path ...string) hubv1.Lint {
	n := d.root
	for _, step := range path {
		if i, err := strconv.Atoi(step); err == nil && n.Kind == yaml.SequenceNode && i < len(n.Content) {
			n = n.Content[i]
			continue
		}
		for pair := range slices.Chunk(n.Content, 2) {
			if n.Kind == yaml.MappingNode && pair[0].Value == step {
				n = pair[1]
				break
			}
		}
	}
	return hubv1.Lint{Line: n.Line, Column: n.Column, Message: message}
}

// walk visits n and all values below it. Path elements have the form ".key" or "[index]".
func walk(n *yaml.Node, path []string, visit func(*yaml.Node, []string)) {
	visit(n, path)
	if len(n.Content) > 0 {
		path = slices.Grow(path, 1) // siblings share one array
	}
	for i, child := range n.Content {
		if n.Kind == yaml.SequenceNode {
			walk(child, append(path, "["+strconv.Itoa(i)+"]"), visit)
		} else if i%2 == 1 {
			walk(child, append(path, "."+n.Content[i-1].Value), visit)
		}
	}
}

func fieldName(path []string) string {
	name := strings.TrimPrefix(strings.Join(path, ""), ".")
	return fmt.Sprintf("%.200s", cmp.Or(name, "config"))
}

// checkNodes rejects input that the library would accept silently or process too slowly. It also
// retags every mapping key as a string.
func checkNodes(root *yaml.Node) (lints []hubv1.Lint) {
	walk(root, nil, func(n *yaml.Node, path []string) {
		report := func(at *yaml.Node, message string) {
			if len(lints) < maxErrors {
				lints = append(lints, hubv1.Lint{Line: at.Line, Column: at.Column, Message: fieldName(path) + ": " + message})
			}
		}
		switch {
		case n.Kind == yaml.AliasNode:
			report(n, "aliases are not supported")
		case n.Tag == "!!null":
			report(n, "must not be null")
		case n.Kind == yaml.MappingNode:
			if len(n.Content) > 2*maxKeys {
				report(n, fmt.Sprintf("must have at most %d keys", maxKeys))
			}
			seen := map[string]bool{}
			for pair := range slices.Chunk(n.Content, 2) {
				key := pair[0]
				if key.Kind != yaml.ScalarNode || key.Tag == "!!merge" {
					report(key, "key must be a string")
				} else if seen[key.Value] {
					report(key, fmt.Sprintf("duplicate key %q", key.Value))
				}
				seen[key.Value] = true
				key.Tag = "!!str" // or the library would drop a key such as NULL
			}
		}
	})
	return lints
}

// messages translates the library's errors, which name Go types. The first match applies.
var messages = []struct {
	pattern     *regexp.Regexp
	replacement string
}{
	{regexp.MustCompile(`^field (.*) not found in type .*`), `unknown field "$1"`},
	{regexp.MustCompile(`^cannot construct .* into \[\].*`), "must be a list"},
	{regexp.MustCompile(`^cannot construct .* into bool`), "must be true or false"},
	{regexp.MustCompile(`^cannot construct !!seq.*`), "must not be a list"},
	{regexp.MustCompile(`^cannot construct !!map.*`), "must not be an object"},
	{regexp.MustCompile(`^cannot construct .* into .*`), "must be an object"},
}

// describe returns the message for e, prefixed with the field at its position.
func describe(root *yaml.Node, e *yaml.LoadError) string {
	var prefix string
	walk(root, nil, func(n *yaml.Node, path []string) {
		if n.Line == e.Mark.Line && n.Column == e.Mark.Column {
			prefix = fieldName(path) + ": "
		}
	})
	message := e.Message
	for _, m := range messages {
		message = m.pattern.ReplaceAllString(message, m.replacement)
	}
	return prefix + message
}
