package cmdutil

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"k8s.io/client-go/util/jsonpath"
	kjson "sigs.k8s.io/json"
)

// Path is a single JSONPath expression. It is not safe for concurrent use.
type Path struct {
	// Steps is the parsed expression.
	Steps []jsonpath.Node

	text string
	path *jsonpath.JSONPath
}

// ParsePath parses an expression such as {.status.phase}. As in kubectl, the braces and the first dot
// are optional. Kubernetes' metadata.creationTimestamp stands for metadata.createdAt.
func ParsePath(text string) (*Path, error) {
	inner := text
	if strings.HasPrefix(text, "{") && strings.HasSuffix(text, "}") {
		inner = text[1 : len(text)-1]
	}
	inner = strings.TrimPrefix(strings.TrimPrefix(strings.TrimSpace(inner), "$"), ".")
	if inner == "" || strings.ContainsAny(inner, "{}") {
		return nil, fmt.Errorf("%q is not a field path such as .metadata.name or {.metadata.name}", text)
	}
	if inner == "metadata.creationTimestamp" {
		inner = "metadata.createdAt"
	}
	p := &Path{text: "." + inner, path: jsonpath.New("").AllowMissingKeys(true)}
	template := "{" + p.text + "}"
	tree, err := jsonpath.Parse("", template)
	if err := cmp.Or(err, p.path.Parse(template)); err != nil {
		return nil, fmt.Errorf("invalid field path %q: %w", text, err)
	}
	if list, ok := tree.Root.Nodes[0].(*jsonpath.ListNode); ok {
		p.Steps = list.Nodes
	}
	if slices.ContainsFunc(p.Steps, func(n jsonpath.Node) bool { return n.Type() == jsonpath.NodeIdentifier }) {
		return nil, fmt.Errorf("invalid field path %q: it must be a single expression", text)
	}
	return p, nil
}

func (p *Path) String() string { return p.text }

// Find returns the values at p in decoded JSON. It omits those that are null or missing.
func (p *Path) Find(data any) (values []any) {
	results, _ := p.path.FindResults(data) // fails for a missing element of a list
	for _, result := range slices.Concat(results...) {
		if result.IsValid() && result.Interface() != nil {
			values = append(values, result.Interface())
		}
	}
	return values
}

// decoded returns v as the maps, slices and scalars of its JSON form.
func decoded(v any) (value any, err error) {
	data, err := json.Marshal(v)
	if err != nil {
		return nil, fmt.Errorf("encode output as JSON: %w", err)
	}
	if err := kjson.UnmarshalCaseSensitivePreserveInts(data, &value); err != nil {
		return nil, fmt.Errorf("decode output: %w", err)
	}
	return value, nil
}

// SortBy sorts items by the value at p in the document of each. Items without one come first, and
// ties keep their order.
func SortBy[T any](items []T, p *Path, document func(T) any) error {
	type keyed struct {
		item T
		key  []any
	}
	all := make([]keyed, len(items))
	for i, item := range items {
		data, err := decoded(document(item))
		if err != nil {
			return err
		}
		all[i] = keyed{item, p.Find(data)}
		if slices.ContainsFunc(all[i].key, IsComposite) {
			return fmt.Errorf("--sort-by: %s %w", p, ErrComposite)
		}
	}
	slices.SortStableFunc(all, func(a, b keyed) int { return slices.CompareFunc(a.key, b.key, compareValues) })
	for i := range all {
		items[i] = all[i].item
	}
	return nil
}

// ErrComposite means that a path must select a string, number or boolean, but does not.
var ErrComposite = errors.New("is an object or a list; select one value in it")

// IsComposite reports whether a decoded JSON value is an object or a list.
func IsComposite(value any) bool {
	switch value.(type) {
	case map[string]any, []any:
		return true
	}
	return false
}

var digitsOrText = regexp.MustCompile(`\d+|\D+`)

// compareValues orders numbers and times by value, and text naturally: web-2 before web-10.
func compareValues(a, b any) int {
	x, aIsNumber := number(a)
	y, bIsNumber := number(b)
	if aIsNumber && bIsNumber {
		return cmp.Compare(x, y)
	}
	textA, textB := fmt.Sprint(a), fmt.Sprint(b)
	timeA, errA := time.Parse(time.RFC3339, textA)
	timeB, errB := time.Parse(time.RFC3339, textB)
	if errA == nil && errB == nil {
		return timeA.Compare(timeB)
	}
	return slices.CompareFunc(digitsOrText.FindAllString(textA, -1), digitsOrText.FindAllString(textB, -1), compareChunks)
}

func compareChunks(a, b string) int {
	if strings.Trim(a+b, "0123456789") != "" {
		return strings.Compare(a, b)
	}
	a, b = strings.TrimLeft(a, "0"), strings.TrimLeft(b, "0")
	return cmp.Or(len(a)-len(b), strings.Compare(a, b))
}

func number(value any) (float64, bool) {
	if n, ok := value.(int64); ok {
		return float64(n), true
	}
	n, ok := value.(float64)
	return n, ok
}
