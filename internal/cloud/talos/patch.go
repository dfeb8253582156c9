package talos

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode"

	jsonpatch "github.com/evanphx/json-patch/v5"
	machineryconfig "github.com/siderolabs/talos/pkg/machinery/config"
	configdoc "github.com/siderolabs/talos/pkg/machinery/config/config"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
	"github.com/siderolabs/talos/pkg/machinery/config/configpatcher"
	"github.com/siderolabs/talos/pkg/machinery/config/container"
	"github.com/siderolabs/talos/pkg/machinery/config/types/v1alpha1"
	"go.yaml.in/yaml/v4"
	sigsyaml "sigs.k8s.io/yaml"

	"freehold.dev/freehold/internal/kernel/yamlbudget"
)

const (
	// maxPatchSize limits the expanded size of all patches of a machine, as charged by yamlbudget,
	// wherever an API request makes the server render them.
	maxPatchSize = 1 << 20
	// MaxConfigSize is the limit everywhere else. It is higher, because the standalone provider and
	// running machines can have configurations that the API has not validated.
	MaxConfigSize = 8 * maxPatchSize
	// maxPasses limits the work of JSON patches, as a multiple of the size limit. Each patch, and
	// each operation that reads a value, takes one pass over the configuration.
	maxPasses = 6
)

// PatchError identifies the invalid patch in a list.
type PatchError struct {
	// Index is the zero-based position in the list.
	Index int
	Err   error
}

// Error numbers patches from 1.
func (e *PatchError) Error() string { return fmt.Sprintf("config patch %d: %v", e.Index+1, e.Err) }

// Unwrap returns the underlying error.
func (e *PatchError) Unwrap() error { return e.Err }

// patch is a parsed config patch. Exactly one field is set.
type patch struct {
	strategic configpatcher.StrategicMergePatch
	json      jsonpatch.Patch
}

// CheckPatch validates a config patch without applying it. A patch is YAML or JSON: either partial
// Talos documents (strategic merge) or a list of JSON6902 operations. File references are rejected.
func CheckPatch(text string) error {
	_, err := parsePatch(text, yamlbudget.New(maxPatchSize))
	return err
}

func parsePatch(text string, budget *yamlbudget.Budget) (p *patch, err error) {
	defer recoverPanic(&err)
	trimmed := strings.TrimSpace(text)
	switch {
	case trimmed == "":
		return nil, errors.New("the patch is empty")
	case strings.HasPrefix(trimmed, "@"):
		return nil, errors.New("a patch must be inline: file references (\"@file\") are not followed")
	}
	before := *budget
	isList, err := inspect(trimmed, budget)
	if err == nil && !isList && strings.TrimLeftFunc(text, unicode.IsSpace) != text {
		// Documents are decoded untrimmed, and the first line's indentation affects their structure.
		*budget = before
		_, err = inspect(text, budget)
	}
	if err != nil {
		return nil, err
	}
	if isList {
		ops, err := parseOperations(trimmed)
		return &patch{json: ops}, err
	}
	cfg, err := configloader.NewFromBytes([]byte(text), configloader.WithAllowPatchDelete())
	if err != nil {
		return nil, sanitizeError(err)
	}
	return &patch{strategic: configpatcher.NewStrategicMergePatch(cfg)}, nil
}

// inspect reports whether a patch is a list of operations rather than documents. It returns an
// error if it is neither.
func inspect(text string, budget *yamlbudget.Budget) (isList bool, err error) {
	shared := budget.Spent() > 0
	docs, err := budget.Parse(text)
	switch exceeded := errors.Is(err, yamlbudget.ErrExceeded); {
	case exceeded && shared:
		return false, fmt.Errorf("all patches of a machine together: %w", err)
	case exceeded:
		return false, err
	case err != nil:
		return false, fmt.Errorf("the patch is not YAML: %w", err)
	}
	for i, doc := range docs {
		if len(doc.Content) == 0 {
			continue
		}
		switch root := doc.Content[0]; {
		case root.Kind == yaml.MappingNode && !isList:
		case root.Kind == yaml.SequenceNode && i == 0:
			isList = true
		case root.Kind == yaml.ScalarNode && root.Tag == "!!null":
		case isList:
			return false, errors.New("a list of JSON6902 operations must be the only document of its patch")
		default:
			return false, fmt.Errorf("line %d: a patch is either partial Talos documents or a list of JSON6902 operations", root.Line)
		}
	}
	return isList, nil
}

func parseOperations(text string) (jsonpatch.Patch, error) {
	data, err := sigsyaml.YAMLToJSON([]byte(text))
	if err != nil {
		return nil, fmt.Errorf("the patch is not YAML: %w", err)
	}
	var ops []map[string]any
	if err := json.Unmarshal(data, &ops); err != nil {
		return nil, errors.New("each JSON6902 operation must be a mapping with op and path")
	}
	if len(ops) == 0 {
		return nil, errors.New("the patch is empty")
	}
	for i, op := range ops {
		if err := checkOperation(op); err != nil {
			return nil, fmt.Errorf("operation %d: %w", i+1, err)
		}
	}
	p, err := jsonpatch.DecodePatch(data)
	if err != nil {
		return nil, fmt.Errorf("the patch is not a list of JSON6902 operations: %w", err)
	}
	for i, op := range p {
		if path, reads := sourceOf(op); reads && reachesClusterSecret(path) {
			return nil, fmt.Errorf("operation %d: %w", i+1, errReadsSecret)
		}
	}
	return p, nil
}

// checkOperation validates a JSON6902 operation. The library's own errors quote the operation,
// whose value may be secret.
func checkOperation(op map[string]any) error {
	name, _ := op["op"].(string)
	required := []string{"path"}
	switch name {
	case "":
		return errors.New("op is missing")
	case "add", "replace", "test":
		required = append(required, "value")
	case "move", "copy":
		required = append(required, "from")
	case "remove":
	default:
		return fmt.Errorf("op %q must be one of add, copy, move, remove, replace, test", truncate(name, 32))
	}
	for _, key := range required {
		v, ok := op[key]
		if !ok {
			return fmt.Errorf("%s is missing", key)
		}
		if key != "value" && !isJSONPointer(v) {
			return fmt.Errorf("%s must be a JSON pointer such as /machine/install/disk", key)
		}
	}
	return nil
}

func isJSONPointer(v any) bool {
	s, ok := v.(string)
	return ok && (s == "" || s[0] == '/')
}

// jsonWork bounds the size of the configuration while JSON patches change it, and their total work.
type jsonWork struct{ limit, spent int }

// parse parses doc, and counts that as one pass toward the limit.
func (w *jsonWork) parse(doc []byte) (*yaml.Node, error) {
	budget := yamlbudget.New(w.limit)
	nodes, err := budget.Parse(string(doc))
	if err != nil {
		return nil, fmt.Errorf("the patched configuration: %w", err)
	}
	w.spent += budget.Spent()
	if w.spent > maxPasses*w.limit {
		return nil, errors.New("too many JSON6902 patches, or copy, move and test operations, for a configuration of this size: " +
			"combine the patches, or use strategic merge patches")
	}
	return nodes[0], nil
}

// run applies ops to doc. Before each operation that reads a value, it applies the earlier ones and
// checks that the value is not a secret, because those operations determine what the value is.
func (w *jsonWork) run(ops jsonpatch.Patch, doc []byte) (_ []byte, err error) {
	done := 0
	applyUpTo := func(end int) (*yaml.Node, error) {
		if doc, err = ops[done:end].ApplyWithOptions(doc, &jsonpatch.ApplyOptions{SupportNegativeIndices: true}); err != nil {
			return nil, sanitizeError(err)
		}
		done = end
		return w.parse(doc)
	}
	for i, op := range ops {
		path, reads := sourceOf(op)
		if !reads {
			continue
		}
		current, err := applyUpTo(i)
		if err != nil {
			return nil, err
		}
		if reachesPatchSecret(current, path) {
			return nil, fmt.Errorf("operation %d: %w", i+1, errReadsSecret)
		}
	}
	_, err = applyUpTo(len(ops))
	return doc, err
}

// apply returns a patched copy of cfg.
func (p *patch) apply(cfg machineryconfig.Provider, work *jsonWork) (out machineryconfig.Provider, err error) {
	defer recoverPanic(&err)
	if p.strategic != nil {
		if out, err = configpatcher.StrategicMerge(cfg, p.strategic); err != nil {
			return nil, sanitizeError(err)
		}
		// A deletion that matches no document is appended to the result, where it cannot be encoded.
		return container.New(slices.DeleteFunc(out.Documents(), func(d configdoc.Document) bool {
			_, deletion := d.(configloader.Selector)
			return deletion
		})...)
	}
	return p.applyJSON(cfg, work)
}

// applyJSON patches only the v1alpha1 document. The machinery rejects JSON6902 patches for
// multi-document configurations, which Talos 1.12 generates.
func (p *patch) applyJSON(cfg machineryconfig.Provider, work *jsonWork) (machineryconfig.Provider, error) {
	raw := cfg.RawV1Alpha1()
	if raw == nil {
		return nil, errors.New("JSON6902 operations require a v1alpha1 document")
	}
	doc, err := toJSON(raw)
	if err != nil {
		return nil, err
	}
	if doc, err = work.run(p.json, doc); err != nil {
		return nil, err
	}
	patched, err := configloader.NewFromBytes(doc)
	if err != nil {
		return nil, sanitizeError(err)
	}
	replacement, ok := patched.Documents()[0].(*v1alpha1.Config)
	if !ok {
		return nil, errors.New("the patch must not turn the v1alpha1 document into another kind")
	}
	docs := make([]configdoc.Document, 0, len(cfg.Documents()))
	for _, d := range cfg.Documents() {
		if _, ok := d.(*v1alpha1.Config); ok {
			d = replacement
		}
		docs = append(docs, d)
	}
	return container.New(docs...)
}

// toJSON converts a document to JSON. It quotes every string first, because the machinery leaves
// arguments such as "on" unquoted, which the converter would read as booleans.
func toJSON(raw *v1alpha1.Config) ([]byte, error) {
	var root yaml.Node
	if err := root.Encode(raw); err != nil {
		return nil, fmt.Errorf("encode the v1alpha1 document: %w", err)
	}
	eachScalar(&root, func(n *yaml.Node) {
		if n.Tag == "!!str" {
			n.Style = yaml.DoubleQuotedStyle
		}
	})
	text, err := yaml.Marshal(&root)
	if err != nil {
		return nil, fmt.Errorf("encode the v1alpha1 document: %w", err)
	}
	return sigsyaml.YAMLToJSON(text)
}

// recoverPanic converts a parser panic caused by untrusted input into an error.
func recoverPanic(err *error) {
	if p := recover(); p != nil {
		*err = fmt.Errorf("invalid patch: %v", p)
	}
}
