package bento

import (
	"encoding/base64"
	"iter"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"go.yaml.in/yaml/v4"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/strict"
)

// Bento substitutes references before it parses a config, so [${A}] and ${A:x #y} are valid. While
// we parse, Unicode noncharacters stand in for their punctuation, which preserves positions.
var (
	mask   = strings.NewReplacer("{", "\ufdd0", "}", "\ufdd1", "[", "\ufdd2", "]", "\ufdd3", ",", "\ufdd4", ":", "\ufdd5", "#", "\ufdd6", "?", "\ufdd7")
	unmask = strings.NewReplacer("\ufdd0", "{", "\ufdd1", "}", "\ufdd2", "[", "\ufdd3", "]", "\ufdd4", ",", "\ufdd5", ":", "\ufdd6", "#", "\ufdd7", "?")
)

// parse returns the tree of a config, with aliases and merge keys expanded and resource files merged.
func parse(content string) (*yaml.Node, []hubv1.Lint) {
	var masked strings.Builder
	for line := range strings.Lines(content) {
		masked.WriteString(reference.ReplaceAllStringFunc(line, mask.Replace))
	}
	documents, lints := strict.ParseDocuments(masked.String())
	if len(lints) > 0 {
		return nil, lints
	}
	root := documents[0]
	if root.Kind != yaml.MappingNode {
		return nil, []hubv1.Lint{{Line: root.Line, Column: root.Column, Message: "a pipeline must be an object with input, pipeline and output"}}
	}
	normalize(root)
	return root, mergeResources(root, documents[1:])
}

// normalize expands the aliases and merge keys (<<) in n, and restores the punctuation that mask
// replaced. It modifies the tree in place.
func normalize(n *yaml.Node) {
	if n.Alias != nil {
		*n = *clone(n.Alias) // an anchor precedes its aliases, so it is already normalized
		return
	}
	n.Value = unmask.Replace(n.Value)
	for _, c := range n.Content {
		normalize(c)
	}
	if n.Kind != yaml.MappingNode || lookup(n, "<<") == nil {
		return
	}
	var own, merged []*yaml.Node
	for pair := range slices.Chunk(n.Content, 2) {
		switch {
		case pair[0].Tag != "!!merge" || pair[1].Kind == yaml.ScalarNode:
			own = append(own, pair...)
		case pair[1].Kind == yaml.MappingNode:
			merged = append(merged, pair[1])
		default:
			merged = append(merged, pair[1].Content...)
		}
	}
	n.Content = own
	for _, m := range merged {
		for pair := range slices.Chunk(m.Content, 2) {
			if m.Kind == yaml.MappingNode && lookup(n, pair[0].Value) == nil {
				n.Content = append(n.Content, pair...)
			}
		}
	}
}

func clone(n *yaml.Node) *yaml.Node {
	c := *n
	c.Content = make([]*yaml.Node, len(n.Content))
	for i, child := range n.Content {
		c.Content[i] = clone(child)
	}
	return &c
}

// entry returns the index of key in the content of the mapping n, or -1. n may be nil.
func entry(n *yaml.Node, key string) int {
	for i := 0; n != nil && n.Kind == yaml.MappingNode && i < len(n.Content); i += 2 {
		if n.Content[i].Value == key {
			return i
		}
	}
	return -1
}

// lookup returns the value of key in the mapping n, or nil.
func lookup(n *yaml.Node, key string) *yaml.Node {
	if i := entry(n, key); i >= 0 {
		return n.Content[i+1]
	}
	return nil
}

// text returns the scalar value of key in the mapping n, or "".
func text(n *yaml.Node, key string) string {
	if v := lookup(n, key); v != nil && v.Tag != "!!null" {
		return v.Value
	}
	return ""
}

// remove deletes key from the mapping n. It returns the key and value nodes, or nils.
func remove(n *yaml.Node, key string) (k, v *yaml.Node) {
	for i := entry(n, key); i >= 0; i = entry(n, key) {
		k, v = n.Content[i], n.Content[i+1]
		n.Content = slices.Delete(n.Content, i, i+2)
	}
	return k, v
}

func newScalar(tag, value string) *yaml.Node {
	return &yaml.Node{Kind: yaml.ScalarNode, Tag: tag, Value: value}
}

// newMapping returns a mapping with one entry, or with none if value is nil.
func newMapping(key string, value *yaml.Node) *yaml.Node {
	n := &yaml.Node{Kind: yaml.MappingNode}
	if value != nil {
		set(n, key, value)
	}
	return n
}

// set adds or replaces the value of key in the mapping n.
func set(n *yaml.Node, key string, value *yaml.Node) {
	remove(n, key)
	n.Content = append(n.Content, newScalar("!!str", key), value)
}

func isEmpty(n *yaml.Node) bool { return n == nil || len(n.Content) == 0 }

// anyNode reports whether f is true of n or of a descendant. n may be nil.
func anyNode(n *yaml.Node, f func(*yaml.Node) bool) bool {
	return n != nil && (f(n) || slices.ContainsFunc(n.Content, func(child *yaml.Node) bool { return anyNode(child, f) }))
}

// nodes yields n and its descendants.
func nodes(n *yaml.Node) iter.Seq[*yaml.Node] {
	return func(yield func(*yaml.Node) bool) {
		anyNode(n, func(n *yaml.Node) bool { return !yield(n) })
	}
}

// encoder writes a tree as YAML in which Bento finds no references to substitute. Bento's lint
// errors mostly lack a column, so a line number alone must identify a node. The encoder therefore
// never puts two nodes on one line, and gives a scalar as many lines as its value has.
type encoder struct {
	out strings.Builder
	// lines holds the node of each line.
	lines []*yaml.Node
}

func encode(root *yaml.Node) *encoder {
	e := &encoder{}
	e.node(root, "")
	return e
}

func (e *encoder) line(n *yaml.Node, s string) {
	e.out.WriteString(s + "\n")
	e.lines = append(e.lines, n)
}

func (e *encoder) node(n *yaml.Node, suffix string) {
	switch n.Kind {
	case yaml.MappingNode:
		e.line(n, "{")
		for pair := range slices.Chunk(n.Content, 2) {
			e.line(pair[0], quote(pair[0].Value)+":")
			e.node(pair[1], ",")
		}
		e.line(n, "}"+suffix)
	case yaml.SequenceNode:
		e.line(n, "[")
		for _, c := range n.Content {
			e.node(c, ",")
		}
		e.line(n, "]"+suffix)
	default:
		s := quote(n.Value)
		if !utf8.ValidString(n.Value) {
			s = "!!binary " + quote(base64.StdEncoding.EncodeToString([]byte(n.Value)))
		} else if slices.Contains([]string{"!!int", "!!float", "!!bool", "!!null", "!!binary"}, n.Tag) {
			s = n.Tag + " " + s
		}
		e.line(n, s+suffix)
		for range strings.Count(n.Value, "\n") {
			e.line(n, "")
		}
	}
}

// quote returns s as a double-quoted YAML string, with "${" escaped so that Bento does not see a
// reference. It relies on Go's escapes being a subset of YAML's.
func quote(s string) string { return strings.ReplaceAll(strconv.Quote(s), "${", `\x24{`) }

// source returns the node at a line of the output, and the line's index within the node's value.
func (e *encoder) source(line int) (n *yaml.Node, index int) {
	i := min(max(line, 1), len(e.lines)) - 1
	for index < i && e.lines[i-index-1] == e.lines[i] {
		index++
	}
	return e.lines[i], index
}
