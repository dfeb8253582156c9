package cmdutil

import (
	"slices"
	"testing"
)

func TestSortBy(t *testing.T) {
	path, err := ParsePath("key")
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range [][]any{
		{nil, -10, -2, 1.25, 1.5, 9, 10},
		{false, true},
		{"db", "web", "web-2", "web-10"},
		{"192.0.2.9", "192.0.2.100"},
		{"2026-01-01T00:00:00Z", "2026-01-01T00:00:00.25Z", "2026-01-01T00:00:00.5Z"},
	} {
		got := slices.Clone(want)
		slices.Reverse(got)
		err := SortBy(got, path, func(v any) any { return map[string]any{"key": v} })
		if err != nil || !slices.Equal(got, want) {
			t.Errorf("got %v, %v; want %v", got, err, want)
		}
	}
}

func TestParsePathRejects(t *testing.T) {
	for _, text := range []string{"", "{}", ".", "{.a", "{.a}{.b}", ".a[", ".a range"} {
		if _, err := ParsePath(text); err == nil {
			t.Errorf("%q was accepted", text)
		}
	}
}
