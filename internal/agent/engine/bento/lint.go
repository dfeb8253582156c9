package bento

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/warpstreamlabs/bento/public/service"
	"go.yaml.in/yaml/v4"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/secrets"
)

// maxNesting limits bracket depth in Bloblang, because its parser backtracks.
const maxNesting = 64

// Rules adapt the lint to a node. The zero value is for publishing a config.
type Rules struct {
	// NoCommands rejects the components that run commands.
	NoCommands bool
}

// Lint checks a config that is about to be published. See [Rules.Lint].
func Lint(content string) []hubv1.Lint { return Rules{}.Lint(content) }

// Lint returns the errors and warnings in a config, sorted by position. It executes nothing and does
// no I/O, but its cost is unbounded and it can overflow the stack. For untrusted configs, use
// package lint, which runs it in a child process.
func (r Rules) Lint(content string) []hubv1.Lint {
	root, lints := parse(content)
	if len(lints) > 0 {
		return lints
	}
	l := &linter{lines: strings.Split(content, "\n"), syntaxCheckable: map[*yaml.Node]bool{}}
	p := load(root, l.substitute)
	defined := p.resourceLabels()
	for _, v := range p.values {
		if err := v.check(defined); err != nil && !v.unknown {
			p.unchecked[v.node] = true
			p.errorf(v.node, "%s: %v", v.name(), err)
		}
	}
	for _, c := range p.components {
		if r.NoCommands && c.runsCommands() {
			p.errorf(c.key, "%v", errCommandsDisabled)
		}
		if c.kind == "input" && c.name == "stdin" {
			p.warnf(c.key, "stdin ends at once without a message, because streams have no standard input")
		}
		if c.kind == "input" && c.name == "nats_jetstream" && !hasSubjectOrBind(c.config) {
			p.errorf(c.key, "nats_jetstream needs a subject, or bind: true to use an existing consumer")
		}
	}
	p.lintRetries()
	p.lintDrain()
	p.checkReplacements()
	if !l.tooDeep {
		l.runBento(p)
	}
	slices.SortFunc(p.lints, func(a, b hubv1.Lint) int {
		return cmp.Or(cmp.Compare(a.Line, b.Line), cmp.Compare(a.Column, b.Column), cmp.Compare(a.Message, b.Message))
	})
	return slices.Compact(p.lints) // aliases repeat their anchor's problems
}

func hasSubjectOrBind(config *yaml.Node) bool {
	bind := text(config, "bind")
	binds := bind != "" && bind != "false"
	return binds || text(config, "subject") != ""
}

type linter struct {
	lines []string
	// syntaxCheckable marks the values whose placeholders are all outside Bloblang code, for example
	// in string literals. A syntax error in such a value is not caused by a placeholder.
	syntaxCheckable map[*yaml.Node]bool
	// tooDeep means that the config is unsafe to pass to Bento's linter.
	tooDeep bool
}

// placeholder replaces variables and secrets, whose values only the agent knows. It is valid in most
// places, including Bloblang.
const placeholder = "1"

var importStatement = regexp.MustCompile(`(?m)^\s*(import|from)\s+"`)

// substitute replaces each reference in v with its default, or with placeholder if it has none. It also
// reports misused secrets and excessive bracket nesting, and warns about imports.
func (l *linter) substitute(p *pipeline, v *value) {
	n := v.node
	placeholderInCode := false
	if err := secrets.CheckReferences(n.Value); err != nil {
		p.errorf(n, "%v", err)
	}
	expanded, lexed := expand(v, func(u use) (string, bool) {
		if u.isSecret() {
			checkSecret(p, v, u)
		}
		if !u.hasDefault {
			v.unknown = true
			placeholderInCode = placeholderInCode || u.at == inCode
		}
		return placeholder, !u.hasDefault
	})
	if lexed.at != inPlainText && nesting(expanded) > maxNesting {
		l.tooDeep = true
		p.errorf(n, "brackets are nested deeper than %d", maxNesting)
	}
	for _, name := range lexed.secrets {
		if secrets.CheckReferences("${secret:"+name+"}") != nil {
			p.errorf(n, `%s: the argument of secret() must be a secret's name in quotes, as in secret("api-token")`, v.name())
		}
	}
	if v.field.Bloblang && importStatement.MatchString(expanded) {
		p.warnf(n, "%s: imported files are read on the node and are not part of the config version", v.name())
	}
	if !reference.MatchString(n.Value) {
		return
	}
	if v.unknown {
		p.unchecked[n] = true
		l.syntaxCheckable[n] = !placeholderInCode
		if v.field.Kind == "map" || v.field.Kind == "array" {
			expanded = ""
		} else if v.field.Type == "bool" {
			expanded = "true"
		}
	}
	if err := v.assign(expanded); err != nil {
		p.unchecked[n] = true
		p.errorf(n, "%s: %v", v.name(), err)
	}
}

var (
	beforeUserinfo = regexp.MustCompile(`://[^/?#\s]*$`)
	afterUserinfo  = regexp.MustCompile(`^[^/?#\s]*@`)
	beforeQuery    = regexp.MustCompile(`://\S*\?\S*$`)
	dsnPassword    = regexp.MustCompile(`(^|\s)password\s*=\s*'?$`)
)

// checkSecret reports a secret reference in a place where the secret's characters could be read as
// syntax: in Bloblang, a URL or a DSN.
func checkSecret(p *pipeline, v *value, u use) {
	// contextBytes is how much text to examine on each side of the reference.
	const contextBytes = 256
	body := strings.TrimPrefix(u.text[:len(u.text)-1], "${secret:") // NAME or NAME|url
	name, encoded := strings.CutSuffix(body, "|url")
	before := u.before[max(0, len(u.before)-contextBytes):]
	after := u.after[:min(len(u.after), contextBytes)]
	inUserinfo := beforeUserinfo.MatchString(before) && afterUserinfo.MatchString(after)
	switch {
	case u.at == inCode || u.at == inString || u.at == inRawString:
		p.errorf(v.node, `%s: %s is not allowed in Bloblang, where its value could become code: use secret(%q)`, v.name(), u.text, name)
	case encoded, u.at == inComment:
		// Safe: the value is URL-encoded or never parsed.
	case inUserinfo, beforeQuery.MatchString(before):
		p.warnf(v.node, "%s: characters such as / # @ & in %s would break the URL: use ${secret:%s|url}", v.name(), u.text, name)
	case v.field.Name == "dsn" && dsnPassword.MatchString(before):
		p.warnf(v.node, "dsn: spaces and quotes in %s would break the DSN: use postgres://USER:${secret:%s|url}@HOST/DATABASE", u.text, name)
	}
}

var lineNumber = regexp.MustCompile(`\bline \d+$`)

// runBento adds the errors of Bento's linter, at their positions in the original text.
func (l *linter) runBento(p *pipeline) {
	env, err := lintEnvironment()
	if err != nil {
		p.errorf(p.root, "%v", err)
		return
	}
	e := encode(p.root)
	found, err := configSchema(env).NewStreamConfigLinter().LintYAML([]byte(e.out.String()))
	if err != nil {
		p.errorf(p.root, "%v", err)
	}
	for _, f := range found {
		n, index := e.source(f.Line)
		lint := hubv1.Lint{Line: max(1, n.Line), Column: max(1, n.Column), Message: cmp.Or(f.What, "invalid value")}
		switch {
		case f.Type == service.LintBadBloblang && (l.syntaxCheckable[n] || !p.unchecked[n]):
			l.locate(&lint, n, index, f.Column-1)
		case p.unchecked[n] || (f.Type == service.LintCustom && p.containsUnchecked(n)):
			continue // already reported, or possibly caused by a placeholder
		case f.Type == service.LintDuplicateLabel:
			// The message ends with the line of the label's first use, which needs converting too.
			lint.Message = lineNumber.ReplaceAllStringFunc(f.What, func(m string) string {
				line, _ := strconv.Atoi(strings.TrimPrefix(m, "line "))
				first, _ := e.source(line)
				return fmt.Sprint("line ", first.Line)
			})
		}
		p.lints = append(p.lints, lint)
	}
}

// containsUnchecked reports whether n or a descendant is unchecked. Bento's rules for n may then
// have seen a placeholder.
func (p *pipeline) containsUnchecked(n *yaml.Node) bool {
	return p.unchecked[n] || slices.ContainsFunc(n.Content, p.containsUnchecked)
}

// locate converts a position in n's value, given as a line index and a column, to a position in the
// config, and stores it in lint. It sets the column only if the line appears verbatim in the config.
func (l *linter) locate(lint *hubv1.Lint, n *yaml.Node, index, column int) {
	if n.Style == yaml.LiteralStyle {
		lint.Line += 1 + index
	}
	lines := strings.SplitN(n.Value, "\n", index+2)
	if lint.Line > len(l.lines) || index >= len(lines) {
		return
	}
	if before, _, ok := strings.Cut(l.lines[lint.Line-1], lines[index]); ok {
		lint.Column = utf8.RuneCountInString(before) + max(1, column)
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
