package talos

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/encoder"
	"go.yaml.in/yaml/v4"
)

const (
	unknownKeys = "unknown keys found during decoding:\n"
	maxPaths    = 8
	// maxErrorSize limits an error message, in bytes.
	maxErrorSize = 4 << 10
	// maxKeySize limits a key that an error quotes, in bytes.
	maxKeySize = 128
	// maxQuoting limits what validation errors can quote, as a multiple of the size limit.
	maxQuoting = 4
)

// sanitizeError flattens a machinery error into one line. It lists unknown keys by path and drops
// their values, which may be secret. To shorten the text, it drops whole errors and keys and never
// truncates one, because redaction would not recognize a truncated secret.
func sanitizeError(err error) error {
	if err == nil {
		return nil
	}
	text := err.Error()
	var multi interface {
		error
		WrappedErrors() []error
	}
	if errors.As(err, &multi) && len(multi.WrappedErrors()) > 0 {
		var lines []string
		size := 0
		for i, e := range multi.WrappedErrors() {
			if size > maxErrorSize/2 {
				lines = append(lines, fmt.Sprintf("and %d more", len(multi.WrappedErrors())-i))
				break
			}
			if line := sanitizeError(e); line != nil {
				lines = append(lines, line.Error())
				size += len(line.Error())
			}
		}
		text = strings.Replace(text, multi.Error(), strings.Join(lines, "; "), 1)
	}
	if before, after, found := strings.Cut(text, unknownKeys); found {
		return errors.New(before + "unknown keys: " + strings.Join(leafPaths(after), ", "))
	}
	return errors.New(strings.Join(strings.Fields(text), " "))
}

// leafPaths lists the paths of a YAML mapping's leaves ("machine.install.foo").
func leafPaths(text string) []string {
	var root any
	if err := yaml.Unmarshal([]byte(text), &root); err != nil {
		return []string{"(see the patch)"}
	}
	var paths []string
	var walk func(prefix string, v any)
	walk = func(prefix string, v any) {
		m, ok := v.(map[string]any)
		if !ok || len(m) == 0 {
			paths = append(paths, prefix)
			return
		}
		for _, k := range slices.Sorted(maps.Keys(m)) {
			if len(paths) > maxPaths {
				return
			}
			walk(strings.TrimPrefix(prefix+"."+shortKey(k), "."), m[k])
		}
	}
	walk("", root)
	if len(paths) > maxPaths {
		paths = append(paths[:maxPaths], "…")
	}
	return paths
}

func shortKey(key string) string {
	if len(key) > maxKeySize {
		return fmt.Sprintf("(key of %d bytes)", len(key))
	}
	return key
}

// checkQuoting rejects a configuration whose validation errors could use too much memory. For each
// invalid value, Talos repeats the name of its container: a key above it, or a field such as the name
// of an interface. The worst case is therefore the length of a name times the number of values under
// it. Long files, manifests and certificates pass, because they have few values beside them.
func checkQuoting(cfg config.Provider, limit int) error {
	text, err := cfg.EncodeBytes(encoder.WithComments(encoder.CommentsDisabled))
	if err != nil {
		return fmt.Errorf("encode machine configuration: %w", err)
	}
	var q quoting
	for decoder := yaml.NewDecoder(bytes.NewReader(text)); q.total <= int64(maxQuoting*limit); {
		var doc yaml.Node
		if err := decoder.Decode(&doc); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return fmt.Errorf("decode machine configuration: %w", err)
		}
		q.measure(&doc)
	}
	return fmt.Errorf("field %q is too long for the number of values that belong to it", shortKey(q.worstKey))
}

// quoting adds up the length of each name times the number of nodes that it names.
type quoting struct {
	total, worst int64
	worstKey     string
}

// measure adds the cost of the names in n to q, and returns the number of nodes below it.
func (q *quoting) measure(n *yaml.Node) (nodes int) {
	var longest int
	var longestKey string
	for i, c := range n.Content {
		below := q.measure(c)
		nodes += below
		if n.Kind == yaml.MappingNode && i%2 == 1 { // Keys and values alternate, so c is a value.
			key := n.Content[i-1].Value
			q.charge(key, len(key), below)
			if len(c.Value) > longest {
				longest, longestKey = len(c.Value), key
			}
		}
	}
	q.charge(longestKey, longest, nodes)
	return nodes + len(n.Content)
}

func (q *quoting) charge(key string, length, nodes int) {
	cost := int64(length) * int64(nodes)
	q.total += cost
	if cost > q.worst {
		q.worst, q.worstKey = cost, key
	}
}
