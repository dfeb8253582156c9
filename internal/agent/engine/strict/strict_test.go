package strict_test

import (
	"fmt"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/agent/engine/strict"
)

func TestSyntaxErrorLines(t *testing.T) {
	for content, line := range map[string]int{
		"a: b\nc: {d: e":                       2,
		"a: b\n- c":                            2,
		"a: b\nc: \"d":                         2,
		"a: b\nx: {y: {}}}\nz: 1":              2,
		"a: b\n\tc: d":                         2,
		"a: b\nc: *nothing":                    2,
		"a: b\nc: d: e":                        2,
		"a: [\"b\", \x00]":                     1,
		"a: |\n  x\n  y\nb: [\n1,\n2]\n]\n- x": 7,
		"{\"a\": 1,\n \"b\": [2,\n 3}}":        2,
	} {
		_, lints := strict.Parse(content)
		if len(lints) != 1 || lints[0].Line != line || lints[0].Column < 1 {
			t.Errorf("%q: %+v, want line %d", content, lints, line)
		}
	}
}

// The YAML library compares every pair of keys and reports every duplicate pair.
func TestDecodeLimitsLargeMappings(t *testing.T) {
	var distinct strings.Builder
	for i := range 10_001 {
		fmt.Fprintf(&distinct, "k%d: b\n", i)
	}
	for _, c := range []struct {
		content, want string
		errors        int
	}{
		{strings.Repeat("a: b\n", 150), "duplicate key", 100},
		{strings.Repeat("a: b\n", 5000), "too large", 1},
		{distinct.String(), "at most 10000 keys", 1},
		{"a: [" + strings.Repeat("0,", 500_000) + "]", "too large", 1},
	} {
		var into map[string]string
		if _, lints := strict.Decode(c.content, &into); len(lints) != c.errors || !strings.Contains(lints[0].Message, c.want) {
			t.Errorf("%.20q: got %d errors, want %d starting with %q", c.content, len(lints), c.errors, c.want)
		}
	}
}

func TestSyntaxErrorInLargeDocument(t *testing.T) {
	const lines = 5000
	_, lints := strict.Parse(strings.Repeat("- "+strings.Repeat("a", 60)+"\n", lines) + "}")
	if len(lints) != 1 || lints[0].Line < 1 || lints[0].Line > lines+1 {
		t.Errorf("%+v", lints)
	}
}
