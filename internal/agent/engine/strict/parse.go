package strict

import (
	"cmp"
	"errors"
	"strings"

	"go.yaml.in/yaml/v4"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/yamlbudget"
)

// maxSize limits the expanded size of a config, in bytes.
const maxSize = 4 << 20

// Parse returns the root node of content, which must be a single non-empty YAML or JSON document.
func Parse(content string) (*yaml.Node, []hubv1.Lint) {
	roots, lints := ParseDocuments(content)
	switch {
	case len(lints) > 0:
		return nil, lints
	case len(roots) > 1:
		return nil, []hubv1.Lint{{Line: roots[1].Line, Column: max(1, roots[1].Column), Message: "config has more than one document"}}
	}
	return roots[0], nil
}

// ParseDocuments returns the root nodes of the non-empty documents in content. There must be at least one.
func ParseDocuments(content string) ([]*yaml.Node, []hubv1.Lint) {
	docs, err := parseAll(content)
	switch {
	case errors.Is(err, yamlbudget.ErrExceeded):
		return nil, []hubv1.Lint{{Line: 1, Column: 1, Message: err.Error()}}
	case err != nil:
		return nil, []hubv1.Lint{syntaxLint(content, err)}
	}
	var roots []*yaml.Node
	for _, doc := range docs {
		if len(doc.Content) == 1 && doc.Content[0].Tag != "!!null" {
			roots = append(roots, doc.Content[0])
		}
	}
	if len(roots) == 0 {
		return nil, []hubv1.Lint{{Line: 1, Column: 1, Message: "config is empty"}}
	}
	return roots, nil
}

// syntaxLint converts a parser error. The parser may notice a mistake only many lines later, so the line is
// that of the enclosing block, refined with firstInvalidLine.
func syntaxLint(content string, err error) hubv1.Lint {
	l := hubv1.Lint{Line: 1, Column: 1, Message: "invalid YAML: " + err.Error()}
	if e, ok := errors.AsType[*yaml.LoadError](err); ok {
		line := cmp.Or(e.ContextMark.Line, e.Mark.Line, 1) // 0 means unknown
		// The parser places the end of the input on a line of its own.
		l.Line = min(line, strings.Count(content, "\n")+1)
		l.Message = "invalid YAML: " + e.Message
	}
	l.Line = max(l.Line, firstInvalidLine(content))
	return l
}

const (
	// lookAhead is how many lines to search for the end of a multi-line value, whose prefixes do
	// not parse.
	lookAhead = 20
	// maxReparseBytes limits the search to about a second.
	maxReparseBytes = 2 << 20
)

// firstInvalidLine bisects for the line at which content stops parsing. It returns 0 if the search
// exceeds maxReparseBytes.
func firstInvalidLine(content string) int {
	ends := []int{0} // ends[n] is the length of the first n lines
	for line := range strings.Lines(content) {
		ends = append(ends, ends[len(ends)-1]+len(line))
	}
	good := 0
	bad := len(ends) - 1
	reparsed := 0
	parses := func(lines int) bool {
		reparsed += ends[lines]
		if reparsed > maxReparseBytes {
			return false
		}
		_, err := parseAll(content[:ends[lines]])
		return err == nil
	}
	const maxBisections = 8
	for range maxBisections {
		for bad-good > 1 {
			if middle := (good + bad) / 2; parses(middle) {
				good = middle
			} else {
				bad = middle
			}
		}
		// The prefix may have failed only because it ends inside a multi-line value. If a slightly
		// longer one parses, bisect again from there.
		further := bad + 1
		for further < min(bad+lookAhead, len(ends)-1) && !parses(further) {
			further++
		}
		if further >= min(bad+lookAhead, len(ends)-1) {
			break
		}
		good, bad = further, len(ends)-1
	}
	if reparsed > maxReparseBytes {
		return 0
	}
	return good + 1
}

func parseAll(content string) ([]*yaml.Node, error) { return yamlbudget.New(maxSize).Parse(content) }
