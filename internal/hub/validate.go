package hub

import (
	"errors"
	"slices"
	"strconv"
	"strings"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation/field"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/resource"
)

const (
	// MaxNodeLabels limits the labels that operators give a node, and those that its agent chooses.
	MaxNodeLabels = 64
	maxSelector   = 4096
)

// ValidateSelector checks a label selector for nodes.
func ValidateSelector(selector string, path *field.Path) field.ErrorList {
	if len(selector) > maxSelector {
		return field.ErrorList{field.TooLong(path, "", maxSelector)}
	}
	if _, err := labels.Parse(selector); err != nil {
		return field.ErrorList{field.Invalid(path, resource.Truncate(selector), err.Error())}
	}
	return nil
}

// ValidateResource is like [hubv1.ValidateID] but also accepts [hubv1.NodeConfig].
func ValidateResource(id string) error {
	if id == hubv1.NodeConfig {
		return nil
	}
	return hubv1.ValidateID(id)
}

// Match is a precondition on a stream's generation. The zero value always holds.
type Match struct {
	// Generations lists the acceptable generations. Zero matches an undeclared stream.
	Generations []int64
	// Exists requires a declared stream.
	Exists bool
}

// ErrBadMatch reports a malformed precondition header.
var ErrBadMatch = errors.New(`malformed precondition: If-Match takes "generation-N" (quoted) or *, If-None-Match takes *`)

// ParseMatch parses the If-Match and If-None-Match headers. Either may be empty.
func ParseMatch(ifMatch, ifNoneMatch string) (Match, error) {
	var m Match
	switch strings.TrimSpace(ifNoneMatch) {
	case "":
	case "*":
		m.Generations = []int64{0}
	default:
		return m, ErrBadMatch
	}
	ifMatch = strings.TrimSpace(ifMatch)
	if ifMatch == "" {
		return m, nil
	}
	if m.Generations != nil {
		return m, ErrBadMatch
	}
	if ifMatch == "*" {
		return Match{Exists: true}, nil
	}
	for tag := range strings.SplitSeq(ifMatch, ",") {
		g, ok := parseTag(strings.TrimSpace(tag))
		if !ok {
			return m, ErrBadMatch
		}
		m.Generations = append(m.Generations, g)
	}
	return m, nil
}

// parseTag returns the generation in an ETag. It accepts the changes that compressing proxies make:
// nginx marks the tag as weak, and others append the content coding. Ignoring these is safe, because
// a generation does not depend on how the response was encoded.
func parseTag(tag string) (int64, bool) {
	number, found := strings.CutPrefix(strings.TrimPrefix(tag, "W/"), `"generation-`)
	number, closed := strings.CutSuffix(number, `"`)
	if before, coding, _ := strings.Cut(number, "-"); coding == "gzip" || coding == "br" || coding == "zstd" {
		number = before
	}
	g, err := strconv.ParseInt(number, 10, 64)
	canonical := err == nil && g >= 0 && strconv.FormatInt(g, 10) == number
	return g, found && closed && canonical
}

// Check returns a [GenerationConflictError] unless the current generation satisfies m.
func (m Match) Check(node, resource string, current int64) error {
	conflict := &GenerationConflictError{Node: node, Resource: resource, Expected: -1, Current: current}
	if m.Exists && current == 0 {
		return conflict
	}
	if len(m.Generations) == 0 || slices.Contains(m.Generations, current) {
		return nil
	}
	conflict.Expected = m.Generations[0]
	return conflict
}
