package hub

import (
	"os"
	"strings"
	"testing"
	"testing/fstest"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

func TestAppendResources(t *testing.T) {
	t.Chdir(t.TempDir())
	err := os.CopyFS(".", fstest.MapFS{"main.yaml": {}, "r/[a].yaml": {Data: []byte("\ufeffa1\na2")}, "r/x/b.yaml": {Data: []byte("b1\n")}})
	if err != nil {
		t.Fatal(err)
	}
	spec := configSpec{Engine: hubv1.EngineBenthos, Config: "m1\n"}
	from, err := spec.appendResources(&cmdutil.Env{}, "main.yaml", []string{"r/[a].yaml", "r/*", "**/*.yaml"})
	if err != nil || spec.Config != "m1\n--- # \"[a].yaml\"\na1\na2\n--- # \"b.yaml\"\nb1\n" {
		t.Fatalf("content = %q, error = %v", spec.Config, err)
	}
	for want, lint := range map[string]hubv1.Lint{
		"main.yaml: x":                       {Message: "x"},
		"main.yaml:1:3: x":                   {Line: 1, Column: 3, Message: "x"},
		"r/x/b.yaml:1: also at r/[a].yaml:2": {Line: 6, Message: "also at line 4"},
	} {
		if got := from.format(lint); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	for want, lints := range map[string][]hubv1.Lint{
		"r/x/b.yaml has 1 error\n":              {{Line: 6}},
		"main.yaml, r/x/b.yaml have 3 errors\n": {{Line: 1}, {Line: 6}, {Line: 6}},
	} {
		if got := lintError(from, lints).Error(); !strings.HasPrefix(got, want) {
			t.Errorf("got %q, want the heading %q", got, want)
		}
	}
	for _, pattern := range []string{"missing.yaml", "r/*.json", "r", "["} {
		if _, err := spec.appendResources(&cmdutil.Env{}, "main.yaml", []string{pattern}); err == nil {
			t.Errorf("%q was accepted", pattern)
		}
	}
}
