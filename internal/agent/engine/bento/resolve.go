package bento

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"go.yaml.in/yaml/v4"

	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/strict"
	"freehold.dev/freehold/internal/agent/secrets"
)

// interpolation matches Benthos variable references.
var interpolation = regexp.MustCompile(`\$\{[0-9A-Za-z_.]+(:((\$\{[^}]+\})|[^}])*)?(\|[0-9A-Za-z]+)?\}`)

// transformed matches references with a transform, which cannot be escaped.
var transformed = regexp.MustCompile(`\$\{[0-9A-Za-z_.]+(:[^}]*)?\|[0-9A-Za-z]+\}`)

var digits = regexp.MustCompile(`^(0|[1-9][0-9]{0,17})$`)

// resolve substitutes secrets into content. Their values cannot become YAML syntax or variable
// references.
func resolve(content string, value func(name string) (string, error)) (string, error) {
	if !secrets.HasReference(content) {
		return content, nil
	}
	root, lints := strict.Parse(content)
	if len(lints) > 0 {
		return "", engine.InvalidConfig("%s", lints[0].Message)
	}
	safe := func(name string) (string, error) {
		v, err := value(name)
		if err != nil {
			return "", err
		}
		if strings.Contains(v, "${!") || transformed.MatchString(v) {
			return "", errors.New("value contains a ${...} expression that Benthos would evaluate")
		}
		return interpolation.ReplaceAllStringFunc(v, func(m string) string { return "${{" + m[2:] + "}" }), nil
	}
	if err := resolveNode(root, safe); err != nil {
		return "", err
	}
	var out limitedBuilder
	encoder := yaml.NewEncoder(&out)
	if err := cmp.Or(encoder.Encode(root), encoder.Close()); err != nil {
		return "", engine.InvalidConfig("%v", err)
	}
	return out.text.String(), nil
}

// maxResolved limits a config after it is encoded again, which escapes and indents its secrets.
const maxResolved = 16 << 20

type limitedBuilder struct{ text strings.Builder }

func (b *limitedBuilder) Write(p []byte) (int, error) {
	if b.text.Len()+len(p) > maxResolved {
		return 0, fmt.Errorf("config exceeds %d MiB after substituting secrets", maxResolved>>20)
	}
	return b.text.Write(p)
}

func resolveNode(n *yaml.Node, value func(string) (string, error)) error {
	if n.Kind == yaml.ScalarNode && secrets.HasReference(n.Value) {
		expanded, err := secrets.Expand(n.Value, value)
		if err != nil {
			return err
		}
		// An unquoted reference to a number, such as a port, stays a number.
		if n.Style != 0 || !digits.MatchString(expanded) {
			n.Tag, n.Style = "!!str", yaml.DoubleQuotedStyle
		} else {
			n.Tag = "!!int"
		}
		n.Value = expanded
	}
	for _, c := range n.Content {
		if err := resolveNode(c, value); err != nil {
			return err
		}
	}
	return nil
}
