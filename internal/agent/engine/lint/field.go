package lint

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v4"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/strict"
)

// nameFields sets the field of each lint, if content is one YAML document. A position alone is of no use
// if a client has generated the text, as the CLI does from a mapping in a manifest.
func nameFields(lints []hubv1.Lint, content string) {
	if len(lints) == 0 {
		return
	}
	root, _ := strict.Parse(content)
	if root == nil {
		return
	}
	for i, l := range lints {
		lints[i].Field = fmt.Sprintf("%.200s", strings.Join(pathTo(root, l), "."))
	}
}

// pathTo returns the path from n to the innermost value that contains the position of l.
func pathTo(n *yaml.Node, l hubv1.Lint) []string {
	for i, child := range slices.Backward(n.Content) {
		switch {
		case child.Line > l.Line || (child.Line == l.Line && child.Column > l.Column):
			continue
		case n.Kind == yaml.SequenceNode:
			return append([]string{strconv.Itoa(i)}, pathTo(child, l)...)
		case i%2 == 0: // a key
			return nil
		}
		return append([]string{n.Content[i-1].Value}, pathTo(child, l)...)
	}
	return nil
}
