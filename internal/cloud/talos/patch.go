package talos

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"

	jsonpatch "github.com/evanphx/json-patch/v5"
	machineryconfig "github.com/siderolabs/talos/pkg/machinery/config"
	configdoc "github.com/siderolabs/talos/pkg/machinery/config/config"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
	"github.com/siderolabs/talos/pkg/machinery/config/configpatcher"
	"github.com/siderolabs/talos/pkg/machinery/config/container"
	"github.com/siderolabs/talos/pkg/machinery/config/encoder"
	"github.com/siderolabs/talos/pkg/machinery/config/types/v1alpha1"
	"go.yaml.in/yaml/v4"
	sigsyaml "sigs.k8s.io/yaml"
)

const (
	// maxPatchNodes limits the size of a patch after YAML alias expansion.
	maxPatchNodes = 200_000
	// maxPatchCopies limits the bytes that the copy operations of a JSON patch may add.
	maxPatchCopies = 1 << 20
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
	_, err := parsePatch(text)
	return err
}

func parsePatch(text string) (p *patch, err error) {
	defer recoverPanic(&err)
	trimmed := strings.TrimSpace(text)
	switch {
	case trimmed == "":
		return nil, errors.New("the patch is empty")
	case strings.HasPrefix(trimmed, "@"):
		return nil, errors.New("a patch must be inline: file references (\"@file\") are not followed")
	}
	isList, err := inspect(trimmed)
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
func inspect(text string) (isList bool, err error) {
	dec := yaml.NewDecoder(strings.NewReader(text))
	budget := maxPatchNodes
	for docs := 0; ; docs++ {
		var doc yaml.Node
		if err := dec.Decode(&doc); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return false, fmt.Errorf("the patch is not YAML: %w", err)
		}
		if !withinBudget(&doc, &budget) {
			return false, fmt.Errorf("the patch is too large: it expands to more than %d values", maxPatchNodes)
		}
		if len(doc.Content) == 0 {
			continue
		}
		switch root := doc.Content[0]; {
		case root.Kind == yaml.MappingNode && !isList:
		case root.Kind == yaml.SequenceNode && docs == 0:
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

// withinBudget subtracts n's expanded node count from budget and reports whether it fits.
func withinBudget(n *yaml.Node, budget *int) bool {
	if *budget--; *budget < 0 {
		return false
	}
	if n.Alias != nil && !withinBudget(n.Alias, budget) {
		return false
	}
	for _, c := range n.Content {
		if !withinBudget(c, budget) {
			return false
		}
	}
	return true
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
		if s, ok := v.(string); key != "value" && (!ok || s != "" && s[0] != '/') {
			return fmt.Errorf("%s must be a JSON pointer such as /machine/install/disk", key)
		}
	}
	return nil
}

// apply returns a patched copy of cfg.
func (p *patch) apply(cfg machineryconfig.Provider) (out machineryconfig.Provider, err error) {
	defer recoverPanic(&err)
	if p.strategic != nil {
		out, err = configpatcher.StrategicMerge(cfg, p.strategic)
		return out, sanitizeError(err)
	}
	return p.applyJSON(cfg)
}

// applyJSON patches only the v1alpha1 document. The machinery rejects JSON6902 patches for
// multi-document configurations, which Talos 1.12 generates.
func (p *patch) applyJSON(cfg machineryconfig.Provider) (machineryconfig.Provider, error) {
	raw := cfg.RawV1Alpha1()
	if raw == nil {
		return nil, errors.New("JSON6902 operations require a v1alpha1 document")
	}
	text, err := encoder.NewEncoder(raw, encoder.WithComments(encoder.CommentsDisabled)).Encode()
	if err != nil {
		return nil, err
	}
	doc, err := sigsyaml.YAMLToJSON(text)
	if err != nil {
		return nil, err
	}
	doc, err = p.json.ApplyWithOptions(doc, &jsonpatch.ApplyOptions{
		SupportNegativeIndices:   true,
		AccumulatedCopySizeLimit: maxPatchCopies,
	})
	if err != nil {
		return nil, sanitizeError(err)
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

// recoverPanic converts a parser panic caused by untrusted input into an error.
func recoverPanic(err *error) {
	if p := recover(); p != nil {
		*err = fmt.Errorf("invalid patch: %v", p)
	}
}
