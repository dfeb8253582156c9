package strict_test

import (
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
		"a: |\n  x\n  y\nb: [\n1,\n2]\n:\n- x": 7,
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
	for keys, want := range map[int]string{5000: "duplicate key", 10_001: "at most 10000 keys"} {
		var into map[string]string
		_, lints := strict.Decode(strings.Repeat("a: b\n", keys), &into)
		if len(lints) != 100 || !strings.Contains(lints[0].Message, want) {
			t.Errorf("%d keys: got %d errors, want 100 starting with %q", keys, len(lints), want)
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
