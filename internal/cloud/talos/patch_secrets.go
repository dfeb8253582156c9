package talos

import (
	"errors"
	"slices"
	"strconv"
	"strings"

	jsonpatch "github.com/evanphx/json-patch/v5"
	"go.yaml.in/yaml/v4"
)

// errReadsSecret rejects an operation that could put a secret where it is not redacted, or confirm
// a guess at it.
var errReadsSecret = errors.New("copy, move and test must not read a secret or a value that contains one")

// clusterSecrets locates the cluster's own secrets in the v1alpha1 document.
var clusterSecrets = []string{
	"/machine/token", "/machine/ca/key",
	"/cluster/secret", "/cluster/token", "/cluster/aescbcEncryptionSecret", "/cluster/secretboxEncryptionSecret",
	"/cluster/ca/key", "/cluster/aggregatorCA/key", "/cluster/serviceAccount/key", "/cluster/etcd/ca/key",
}

// sourceOf returns the path of the value that op reads, if it reads one.
func sourceOf(op jsonpatch.Operation) (path []string, reads bool) {
	var pointer string
	switch op.Kind() { // checkOperation has verified the pointers
	case "copy", "move":
		pointer, _ = op.From()
	case "test":
		pointer, _ = op.Path()
	default:
		return nil, false
	}
	return splitPointer(pointer), true
}

// splitPointer returns the unescaped tokens of a JSON pointer. It drops empty tokens,
// which the patch library can resolve to the enclosing value.
func splitPointer(pointer string) []string {
	path := strings.FieldsFunc(pointer, func(r rune) bool { return r == '/' })
	for i, token := range path {
		path[i] = strings.ReplaceAll(strings.ReplaceAll(token, "~1", "/"), "~0", "~")
	}
	return path
}

// reachesClusterSecret reports whether path is, contains or is inside one of clusterSecrets.
func reachesClusterSecret(path []string) bool {
	return slices.ContainsFunc(clusterSecrets, func(pointer string) bool {
		secret := splitPointer(pointer)
		n := min(len(secret), len(path))
		return slices.Equal(secret[:n], path[:n])
	})
}

// reachesPatchSecret reports whether redaction would change the value at path, as it does for the
// secrets that patches add. It modifies doc.
func reachesPatchSecret(doc *yaml.Node, path []string) bool {
	source := lookup(doc, path)
	if source == nil {
		return false // the operation reads nothing
	}
	values := func() (all []string) {
		eachScalar(source, func(n *yaml.Node) { all = append(all, n.Value) })
		return all
	}
	before := values()
	// Appending to each secret changes it even if it already equals the usual placeholder.
	marker := configRedactor{placeholder: func(secret string) string { return secret + redacted }}
	marker.walk(doc, doc, "", "")
	return !slices.Equal(before, values())
}

// lookup returns the value at path in doc, the scalar that path points into, or nil.
func lookup(doc *yaml.Node, path []string) *yaml.Node {
	n := doc.Content[0]
	for ; len(path) > 0 && n != nil && n.Kind != yaml.ScalarNode; path = path[1:] {
		n = child(n, path[0])
	}
	return n
}

// child returns the element of a mapping or list that a pointer token selects, or nil.
func child(n *yaml.Node, token string) *yaml.Node {
	if n.Kind == yaml.MappingNode {
		for pair := range slices.Chunk(n.Content, 2) {
			if pair[0].Value == token {
				return pair[1]
			}
		}
		return nil
	}
	i, err := strconv.Atoi(token)
	if i < 0 {
		i += len(n.Content)
	}
	if err != nil || i < 0 || i >= len(n.Content) {
		return nil
	}
	return n.Content[i]
}

// eachScalar visits the keys and values in n.
func eachScalar(n *yaml.Node, visit func(*yaml.Node)) {
	if n.Kind == yaml.ScalarNode {
		visit(n)
	}
	for _, c := range n.Content {
		eachScalar(c, visit)
	}
}
