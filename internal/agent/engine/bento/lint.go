package bento

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/strict"
	"freehold.dev/freehold/internal/agent/secrets"
)

// maxNesting limits bracket depth in a string, because the Bloblang parser backtracks.
const maxNesting = 64

// disableLint turns off the Benthos linter if a config starts with it.
const disableLint = "# BENTO LINT DISABLE"

// Lint returns the errors in a config, sorted by position. It executes nothing and does no I/O,
// but its cost is unbounded and it can overflow the stack: use package lint.
func Lint(content string) []hubv1.Lint {
	root, lints := strict.Parse(content)
	if len(lints) > 0 {
		return lints
	}
	var w walker
	w.topLevel(root)
	w.walk(root)
	if !w.fatal {
		w.lints = append(w.lints, benthosLints(content)...)
	}
	slices.SortStableFunc(w.lints, func(a, b hubv1.Lint) int {
		return cmp.Or(cmp.Compare(a.Line, b.Line), cmp.Compare(a.Column, b.Column))
	})
	return w.lints
}

var secretReference = regexp.MustCompile(`\$\{secret:[^}\n]*\}`)

// benthosLints runs the Benthos linter without the named components. Secret references are replaced
// with placeholders of the same length to preserve columns.
func benthosLints(content string, without ...string) []hubv1.Lint {
	env, err := environment(without...)
	if err != nil {
		return []hubv1.Lint{{Line: 1, Column: 1, Message: err.Error()}}
	}
	linter := env.FullConfigSchema("", "").NewStreamConfigLinter().SetSkipEnvVarCheck(true).
		SetEnvVarLookupFunc(func(_ context.Context, name string) (string, bool) { return "x", isAllowedVariable(name) })
	text := secretReference.ReplaceAllStringFunc(content, func(m string) string { return strings.Repeat("x", len(m)) })
	if strings.HasPrefix(text, disableLint) {
		text = "# (lint)" + strings.TrimPrefix(text, disableLint)
	}
	found, err := linter.LintYAML([]byte(text))
	if err != nil {
		return []hubv1.Lint{{Line: 1, Column: 1, Message: err.Error()}}
	}
	lints := make([]hubv1.Lint, 0, len(found))
	for _, l := range found {
		lints = append(lints, hubv1.Lint{Line: max(1, l.Line), Column: max(1, l.Column), Message: cmp.Or(l.What, "invalid value")})
	}
	return lints
}

// walker enforces Freehold's additional restrictions.
type walker struct {
	lints []hubv1.Lint
	// fatal means that the config is unsafe to pass to the Benthos linter.
	fatal bool
}

func (w *walker) report(at *yaml.Node, format string, args ...any) {
	w.lints = append(w.lints, hubv1.Lint{Line: max(1, at.Line), Column: max(1, at.Column), Message: fmt.Sprintf(format, args...)})
}

// reservedFields are the top-level fields that the agent manages.
var reservedFields = map[string]string{
	"http":           "streams share no HTTP server: set an address on http_server instead",
	"metrics":        "not supported: the agent collects metrics",
	"tracer":         "not supported",
	"shutdown_delay": "not supported",
}

func (w *walker) topLevel(root *yaml.Node) {
	if root.Kind != yaml.MappingNode {
		w.fatal = true
		w.report(root, "a pipeline must be an object with input, pipeline and output")
		return
	}
	fields := map[string]*yaml.Node{}
	for i := 0; i+1 < len(root.Content); i += 2 {
		key := root.Content[i]
		fields[key.Value] = root.Content[i+1]
		if reason, reserved := reservedFields[key.Value]; reserved {
			w.report(key, "%s: %s", key.Value, reason)
		}
	}
	for _, required := range []string{"input", "output"} {
		if n := fields[required]; n == nil {
			w.report(root, "%s is missing", required)
		} else if n.Kind == yaml.ScalarNode || n.Kind == yaml.MappingNode && len(n.Content) == 0 {
			w.report(n, "%s has no type", required)
		}
	}
	if logger := fields["logger"]; logger != nil && logger.Kind == yaml.MappingNode {
		for i := 0; i+1 < len(logger.Content); i += 2 {
			if key := logger.Content[i]; key.Value != "level" {
				w.report(key, "logger.%s: only the level can be set", key.Value)
			}
		}
	}
}

func (w *walker) walk(n *yaml.Node) {
	switch n.Kind {
	case yaml.ScalarNode:
		w.scalar(n)
	case yaml.MappingNode:
		for i := 0; i+1 < len(n.Content); i += 2 {
			w.httpServer(n.Content[i], n.Content[i+1])
		}
	}
	for _, c := range n.Content {
		w.walk(c)
	}
}

func (w *walker) httpServer(key, value *yaml.Node) {
	if key.Value != "http_server" || value.Kind != yaml.MappingNode {
		return
	}
	for i := 0; i+1 < len(value.Content); i += 2 {
		if value.Content[i].Value == "address" && value.Content[i+1].Value != "" {
			return
		}
	}
	w.report(key, "http_server requires an address, such as 127.0.0.1:8090")
}

var variableReference = regexp.MustCompile(`\$\{([0-9A-Za-z_.]+)\}`)

func (w *walker) scalar(n *yaml.Node) {
	if nesting(n.Value) > maxNesting {
		w.fatal = true
		w.report(n, "brackets are nested deeper than %d", maxNesting)
	}
	if err := secrets.CheckReferences(n.Value); err != nil {
		w.report(n, "%v", err)
	}
	for _, m := range variableReference.FindAllStringSubmatch(n.Value, -1) {
		if !isAllowedVariable(m[1]) {
			w.report(n, "${%s}: streams cannot read the agent's environment; use ${%s:default} or ${secret:name}", m[1], m[1])
		}
	}
}

func nesting(text string) int {
	depth, deepest := 0, 0
	for _, c := range text {
		switch c {
		case '(', '[', '{':
			depth++
			deepest = max(deepest, depth)
		case ')', ']', '}':
			depth = max(0, depth-1)
		}
	}
	return deepest
}
