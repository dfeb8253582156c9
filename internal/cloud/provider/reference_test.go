package provider

//go:generate go test . -run TestReferenceIsCurrent -update

import (
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit"
)

var update = flag.Bool("update", false, "regenerate docs/reference/providers.md")

const referenceHead = `# Provider classes

A node group selects a provider class with ` + "`providerClass`" + ` and describes its machines in ` + "`providerConfig`" + `.
The server validates these fields on every write, and errors name the invalid field.
` + "`GET /api/v1/providers/{type}`" + ` returns them as a JSON schema, including your server's defaults.

This page is generated from those schemas.
`

// reference renders the reference page.
func reference(t *testing.T) string {
	var b strings.Builder
	b.WriteString(referenceHead)
	for _, p := range Default().Objects() {
		var s struct {
			Description string
			Required    []string
			Properties  map[string]struct {
				Type        string
				Description string
				Default     any
			}
		}
		if err := json.Unmarshal(p.Status.ConfigSchema, &s); err != nil {
			t.Fatal(err)
		}
		fmt.Fprintf(&b, "\n## %s\n\n%s\n\n| Field | Type | Notes | Description |\n| --- | --- | --- | --- |\n", p.Name, s.Description)
		names := slices.SortedFunc(maps.Keys(s.Properties), func(a, b string) int {
			if x, y := slices.Contains(s.Required, a), slices.Contains(s.Required, b); x != y {
				return map[bool]int{true: -1, false: 1}[x]
			}
			return strings.Compare(a, b)
		})
		for _, name := range names {
			f, note := s.Properties[name], ""
			if f.Default != nil {
				note = fmt.Sprintf("default `%v`", f.Default)
			}
			if slices.Contains(s.Required, name) {
				note = "required"
			}
			fmt.Fprintf(&b, "| `%s` | %s | %s | %s |\n", name, f.Type, note, f.Description)
		}
	}
	return b.String()
}

func TestReferenceIsCurrent(t *testing.T) {
	const path = "../../../docs/reference/providers.md"
	got := reference(t)
	if testkit.GoldenDiff(t, path, got, *update) != "" {
		t.Error("docs/reference/providers.md is out of date: run go generate ./internal/cloud/provider")
	}
}
