// Package yamlbudget bounds the memory and time that untrusted YAML can cost.
//
// The length of a document says little about that cost: aliases and merge keys repeat values, a
// two-byte value becomes a node of over 150 bytes, encoding indents every line by its depth, and
// decoding compares every pair of keys in a mapping. A [Budget] charges all of these in bytes.
// Check exactly the text that will be decoded, because even trimming it can change its structure.
package yamlbudget

import (
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"unicode/utf8"

	"go.yaml.in/yaml/v4"
)

const (
	// nodeCost is charged for each key, value and collection, in addition to its text.
	nodeCost = 64
	// indentCost is charged for each level of each line.
	indentCost = 2
	// keyPairsPerByte is the number of key comparisons that cost one byte.
	keyPairsPerByte = 32
	// Before a text is parsed, its indicators (the punctuation that can introduce nodes) are limited to
	// one for each indicatorCost bytes of the budget. This cost is below nodeCost, because indicators
	// are also counted inside strings and comments.
	indicatorCost = 32
	// JSON inside a string has many indicators. To allow for it, a small budget permits one indicator
	// for each denseIndicatorCost bytes, up to a total of denseIndicators. Parsing that many takes a few
	// tens of megabytes.
	denseIndicatorCost, denseIndicators = 10, 100_000
	maxDepth                            = 100
)

// ErrExceeded is wrapped by the errors for input that is too expensive, as opposed to malformed.
var ErrExceeded = errors.New("YAML is too large")

// tagDirective matches a directive whose prefix the parser would copy into every tagged node.
var tagDirective = regexp.MustCompile(`%TAG[ \t]+!`)

// Budget is a number of bytes that one or more texts may expand to.
type Budget struct{ limit, spent int }

// New returns a budget of limit bytes.
func New(limit int) *Budget { return &Budget{limit: limit} }

// Check returns an error if text is not YAML or expands to more than limit bytes.
func Check(text string, limit int) error {
	_, err := New(limit).Parse(text)
	return err
}

// Spent returns the bytes charged so far.
func (b *Budget) Spent() int { return b.spent }

// Parse returns the documents in text and charges their expanded size. It returns the parser's
// error, or one that wraps [ErrExceeded]. The documents are safe to decode, and so is text.
func (b *Budget) Parse(text string) (docs []*yaml.Node, err error) {
	maxIndicators := max(b.limit/indicatorCost, min(b.limit/denseIndicatorCost, denseIndicators))
	switch {
	case !utf8.ValidString(text):
		return nil, errors.New("invalid UTF-8")
	case len(text) > b.limit:
		return nil, b.exceeded()
	case indicators(text) > maxIndicators:
		return nil, fmt.Errorf("%w: it has more than %d list dashes and characters of \",:?[{\", including those in strings", ErrExceeded, maxIndicators)
	case tagDirective.MatchString(text):
		return nil, errors.New("%TAG directives are not supported")
	}
	decoder := yaml.NewDecoder(strings.NewReader(text))
	for {
		doc := new(yaml.Node)
		if err := decoder.Decode(doc); errors.Is(err, io.EOF) {
			return docs, nil
		} else if err != nil {
			return nil, err
		}
		if err := b.charge(doc, 0); err != nil {
			return nil, err
		}
		docs = append(docs, doc)
	}
}

// indicators counts the characters that can introduce nodes. None introduces more than three.
func indicators(text string) (n int) {
	for i := range len(text) {
		switch text[i] {
		case ',', ':', '?', '[', '{':
			n++
		case '-':
			// A dash starts a list item only before white space or the end of the text. A non-ASCII
			// byte counts too, because it may begin a Unicode line break.
			if i+1 == len(text) || text[i+1] <= ' ' || text[i+1] >= utf8.RuneSelf {
				n++
			}
		}
	}
	return n
}

func (b *Budget) charge(n *yaml.Node, depth int) error {
	if depth > maxDepth {
		return fmt.Errorf("%w: line %d is nested more than %d levels deep, or an alias contains itself", ErrExceeded, n.Line, maxDepth)
	}
	if strings.ContainsAny(n.Anchor, "?:%@`") {
		// Older parsers end the name at these characters, and would expand a different anchor.
		return fmt.Errorf("line %d: an anchor name must not contain any of ?:%%@`", n.Line)
	}
	if n.Alias != nil {
		return b.charge(n.Alias, depth+1)
	}
	b.spent += nodeCost + len(n.Tag) + len(n.Value) + lines(n.Value)*depth*indentCost
	if n.Kind == yaml.MappingNode {
		b.spent += keysCost(n)
	}
	if b.spent > b.limit {
		return b.exceeded()
	}
	for _, child := range n.Content {
		if err := b.charge(child, depth+1); err != nil {
			return err
		}
	}
	return nil
}

func lines(value string) int {
	return 1 + strings.Count(value, "\n") + strings.Count(value, "\u2028") + strings.Count(value, "\u2029")
}

// keysCost covers the decoder's comparison of all pairs of keys, and its error message for each
// pair of equal ones.
func keysCost(mapping *yaml.Node) int {
	keys := len(mapping.Content) / 2
	cost := keys * keys / 2 / keyPairsPerByte
	seen := map[string]int{}
	for i := range keys {
		key := mapping.Content[2*i].Value
		cost += seen[key] * (4*nodeCost + len(key))
		seen[key]++
	}
	return cost
}

func (b *Budget) exceeded() error {
	return fmt.Errorf("%w: it expands to more than %d KiB, counting aliases and at least %d bytes for each value", ErrExceeded, b.limit>>10, nodeCost)
}
