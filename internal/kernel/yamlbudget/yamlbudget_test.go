package yamlbudget_test

import (
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/kernel/yamlbudget"
)

const limit = 1 << 20

func numbered(format string, n int) string {
	var b strings.Builder
	for i := range n {
		fmt.Fprintf(&b, format, i, i+1)
	}
	return b.String()
}

func TestExpensiveInputIsRejectedCheaply(t *testing.T) {
	long := strings.Repeat("x", 100_000)
	for name, text := range map[string]string{
		"aliases of a long string": "[&a " + long + strings.Repeat(", *a", 40_000) + "]",
		"aliases as keys":          "[&a " + long + strings.Repeat(", {*a : 1}", 100) + "]",
		"aliases of a long tag":    "[&a !" + long + " x" + strings.Repeat(", *a", 100) + "]",
		"nested aliases":           "- &a0 x\n" + numbered("- &a%[2]d [*a%[1]d, *a%[1]d]\n", 40),
		"merge keys":               "- &a0 {k: v}\n" + numbered("- &a%[2]d {<<: [*a%[1]d, *a%[1]d]}\n", 40),
		"recursive alias":          "&a [*a]",
		"recursive merge":          "&a {<<: *a}",
		"later document":           "a: b\n---\n[&a " + long + strings.Repeat(", *a", 20) + "]",
		"many documents":           strings.Repeat("--- [&a "+long+", *a]\n", 10),
		"empty documents":          strings.Repeat("---\n", 250_000),
		"tiny values":              "[" + strings.Repeat("0,", 500_000) + "]",
		"tiny block values":        strings.Repeat("-\n", 500_000),
		"Unicode line breaks":      strings.Repeat("-\u0085", 300_000),
		"tiny keys":                "{" + strings.Repeat("a,", 99_000) + "}",
		"duplicate keys":           "{" + strings.Repeat("a,", 1000) + "}",
		"many keys":                numbered("%[1]d: %[2]d\n", 5000),
		"deep nesting":             strings.Repeat("[", 5000) + strings.Repeat("]", 5000),
		"indented lines":           strings.Repeat("[", 90) + `"` + strings.Repeat(`a\n`, 50_000) + `"` + strings.Repeat("]", 90),
	} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		err := yamlbudget.Check(text, limit)
		runtime.ReadMemStats(&after)
		if !errors.Is(err, yamlbudget.ErrExceeded) {
			t.Errorf("%s: got %v, want ErrExceeded", name, err)
		}
		most := uint64(64)
		if name == "tiny keys" {
			most = 224 // The parser queues all tokens of a flow collection, and mostly discards outgrown queues.
		}
		if allocated := (after.TotalAlloc - before.TotalAlloc) >> 20; allocated > most {
			t.Errorf("%s: allocated %d MiB", name, allocated)
		}
	}
}

func TestUnsupportedInput(t *testing.T) {
	for name, text := range map[string]string{
		"tag directive":    "%TAG ! tag:long\n--- [!a x, !a x]",
		"UTF-16":           "\xff\xfea\x00",
		"ambiguous anchor": "[&a? x, *a?]",
		"malformed":        "a: [",
	} {
		if err := yamlbudget.Check(text, limit); err == nil || errors.Is(err, yamlbudget.ErrExceeded) {
			t.Errorf("%s: got %v, want a syntax error", name, err)
		}
	}
}

func TestTextsShareABudget(t *testing.T) {
	text := "base: &a {x: 1}\nother: {<<: *a}\n---\nmanifest: |\n" + strings.Repeat("  - name: some-ordinary-value\n", 10_000)
	b := yamlbudget.New(limit)
	for range 3 {
		if docs, err := b.Parse(text); err != nil || len(docs) != 2 {
			t.Fatalf("%d documents, %v", len(docs), err)
		}
	}
	if _, err := b.Parse(text); !errors.Is(err, yamlbudget.ErrExceeded) {
		t.Errorf("got %v after spending %d bytes", err, b.Spent())
	}
}

func TestJSONInsideAString(t *testing.T) {
	text := func(n int) string { return "a: '" + strings.Repeat(`{"x":1,"y":2,"w":3},`, n) + "'" }
	if err := yamlbudget.Check(text(12_000), limit); err != nil {
		t.Error(err)
	}
	if err := yamlbudget.Check(text(20_000), limit); !errors.Is(err, yamlbudget.ErrExceeded) || !strings.Contains(err.Error(), "in strings") {
		t.Errorf("got %v", err)
	}
}
