package bento

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/spelling"
)

// pipeline is a config whose nodes are matched with Bento's schema. The linter and the agent build
// it in the same way, except that only the agent knows the values of references.
type pipeline struct {
	root       *yaml.Node
	components []*instance
	values     []*value
	lints      []hubv1.Lint
	// unchecked holds the nodes for which Bento's lint errors are unreliable or redundant.
	unchecked map[*yaml.Node]bool
	// server is the top-level HTTP server, if a component needs it.
	server *sharedServer
}

// instance is one use of a component.
type instance struct {
	kind, name string
	// key is where the name appears. config holds the component's fields, or is nil if they are
	// omitted.
	key, config *yaml.Node
}

// value is a scalar of the config. Substitution can turn it into a list or map of scalars.
type value struct {
	node  *yaml.Node
	field *field
	// owner is the innermost component. It is zero at the top level.
	owner *instance
	// variables and secrets name the references that were substituted.
	variables, secrets []string
	// unknown means that node holds a placeholder for a value that only the agent knows.
	unknown bool
}

func (v *value) name() string { return cmp.Or(v.field.Name, v.owner.name) }

// load matches root with the schema, removes the settings that do not apply, and calls substitute
// for each remaining value.
func load(root *yaml.Node, substitute func(*pipeline, *value)) *pipeline {
	p := &pipeline{root: root, unchecked: map[*yaml.Node]bool{}}
	add := func(n *yaml.Node, f *field) {
		first := len(p.values)
		p.walk(n, f, &instance{})
		for _, v := range p.values[first:] {
			substitute(p, v)
		}
	}
	p.removeIgnored()
	httpKey, http := remove(root, "http")
	add(root, rootField())
	p.configureServer(httpKey, http, add)
	return p
}

func (p *pipeline) report(at *yaml.Node, warning bool, format string, args ...any) {
	p.lints = append(p.lints, hubv1.Lint{Line: max(1, at.Line), Column: max(1, at.Column), Message: fmt.Sprintf(format, args...), Warning: warning})
}

func (p *pipeline) errorf(at *yaml.Node, format string, args ...any) {
	p.report(at, false, format, args...)
}

func (p *pipeline) warnf(at *yaml.Node, format string, args ...any) {
	p.report(at, true, format, args...)
}

// removeIgnored warns about the top-level settings that have no effect in a stream, and removes all
// of them but shutdown_delay. It also reports a missing input or output.
func (p *pipeline) removeIgnored() {
	if lookup(p.root, "input") == nil {
		p.errorf(p.root, "input is missing, and streams have no standard input to default to")
	}
	if lookup(p.root, "output") == nil {
		p.warnf(p.root, "output is missing: messages are written to the stream's log")
	}
	for name, reason := range map[string]string{
		"metrics": "the agent collects metrics", "tracer": "streams do not export traces", "tests": "run them with bento test",
	} {
		if k, v := remove(p.root, name); k != nil && lookup(v, "none") == nil {
			p.warnf(k, "%s is ignored: %s", name, reason)
		}
	}
	if i := entry(p.root, "shutdown_delay"); i >= 0 {
		p.warnf(p.root.Content[i], "shutdown_delay is ignored: the agent collects the final metrics")
	}
	if k, _ := remove(lookup(p.root, "error_handling"), "log"); k != nil {
		p.warnf(k, "error_handling.log is ignored: use a log processor")
	}
	if logger := lookup(p.root, "logger"); logger != nil && logger.Kind == yaml.MappingNode {
		var level []*yaml.Node
		for pair := range slices.Chunk(logger.Content, 2) {
			if pair[0].Value == "level" {
				level = pair
			} else {
				p.warnf(pair[0], "logger.%.100s is ignored: the agent collects the log, and only logger.level applies", pair[0].Value)
			}
		}
		logger.Content = level
	}
}

// walk records the components and values in n. It skips what Bento's linter rejects.
func (p *pipeline) walk(n *yaml.Node, f *field, owner *instance) {
	isComponent := catalog()[f.Type] != nil
	isObject := len(f.Children) > 0
	isCollection := f.Kind != "" && f.Kind != "scalar"
	isStructured := isComponent || isObject || f.Kind == "2darray"
	switch {
	case n.Kind == yaml.ScalarNode && isStructured && reference.MatchString(n.Value):
		p.unchecked[n] = true
		p.errorf(n, "%s: %s", cmp.Or(f.Name, owner.name), onlyValues)
	case isComponent && !isCollection:
		p.walkComponent(n, f)
	case n.Kind == yaml.ScalarNode:
		p.values = append(p.values, &value{node: n, field: f, owner: owner})
	case n.Kind == yaml.SequenceNode:
		element := f.element()
		for _, c := range n.Content {
			p.walk(c, element, owner)
		}
	case isObject && !isCollection:
		for pair := range slices.Chunk(n.Content, 2) {
			if child := f.child(pair[0].Value); child != nil {
				p.walk(pair[1], child, owner)
			}
		}
	default:
		key := &field{Name: f.Name, Type: "string"}
		element := f.element()
		for pair := range slices.Chunk(n.Content, 2) {
			if pair[0].Kind == yaml.ScalarNode && reference.MatchString(pair[0].Value) {
				p.walk(pair[0], key, owner)
			}
			p.walk(pair[1], element, owner)
		}
	}
}

const onlyValues = "a variable or secret can supply a value or a list of values, but not a component or an object"

func (p *pipeline) walkComponent(n *yaml.Node, f *field) {
	kind := f.Type
	specs := catalog()[f.Type]
	if n.Tag == "!!null" && f.Optional {
		return
	}
	shared := &field{Children: []field{{Name: "label", Type: "string"}}}
	if kind == "input" || kind == "output" {
		shared.Children = append(shared.Children, field{Name: "processors", Type: "processor", Kind: "array"})
	}
	var known, others []*yaml.Node
	for i := 0; n.Kind == yaml.MappingNode && i < len(n.Content); i += 2 {
		switch key := n.Content[i]; {
		case shared.child(key.Value) != nil:
			p.walk(n.Content[i+1], shared.child(key.Value), &instance{})
		case specs[key.Value] != nil:
			known = append(known, key)
		default:
			others = append(others, key)
		}
	}
	if t := lookup(n, "type"); t != nil && specs[t.Value] != nil {
		known = []*yaml.Node{t}
	} else if t != nil {
		known, others = nil, []*yaml.Node{t}
	}
	switch {
	case len(known) == 1:
		name := known[0].Value
		c := &instance{kind: kind, name: name, key: known[0], config: cmp.Or(lookup(n, name), lookup(n, "plugin"))}
		p.components = append(p.components, c)
		if c.config != nil {
			p.walk(c.config, &specs[name]().Config, c)
		}
		return
	case len(known) > 1:
		p.errorf(known[1], "%s has two types, %s and %s", kind, known[0].Value, known[1].Value)
	case len(others) > 0:
		p.errorf(others[0], "%s", unknownComponent(kind, others[0].Value))
	default:
		p.errorf(n, "%s has no type; %s", kind, listHint)
	}
	p.unchecked[n] = true
}

const listHint = "run 'freehold get components' to list the available ones"

func unknownComponent(kind, name string) string {
	problem := fmt.Sprintf("%s %.100q is not available", kind, name)
	switch {
	case reference.MatchString(name):
		return problem + ": " + onlyValues
	case kind == "input" && name == "postgres":
		return problem + ": use sql_raw or sql_select with driver: postgres; " + listHint
	case kind == "output" && strings.HasPrefix(name, "elasticsearch"):
		return problem + ": opensearch uses the same bulk API; " + listHint
	case kind == "output" && name == "postgres":
		return problem + ": use sql_raw or sql_insert with driver: postgres; " + listHint
	}
	// Suggest the closest name, allowing about one edit for every three characters and at most three.
	// Failing that, suggest the first name that contains the given one.
	names := slices.Sorted(maps.Keys(catalog()[kind]))
	best := spelling.Closest(name, names, min(3, (len(name)+1)/3))
	for _, candidate := range names {
		if best == "" && len(name) > 2 && strings.Contains(candidate, name) {
			best = candidate
		}
	}
	if best != "" {
		problem += fmt.Sprintf(" (did you mean %q?)", best)
	}
	return problem + "; " + listHint
}
