package api_test

import (
	"encoding/json"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// TestReferenceListsEveryRouteWithItsTests checks that each route has a row with its role, and that
// the tests in the row exist. A resource kind may omit all its rows, since its routes are generic.
func TestReferenceListsEveryRouteWithItsTests(t *testing.T) {
	var doc struct {
		Paths map[string]map[string]operation
	}
	data, err := os.ReadFile("openapi.json")
	if err != nil {
		t.Fatal(err)
	}
	if err := json.Unmarshal(data, &doc); err != nil {
		t.Fatal(err)
	}
	want := map[string]operation{}
	optional := map[string]bool{} // by tag
	for path, methods := range doc.Paths {
		for method, op := range methods {
			want[strings.ToUpper(method)+" "+path] = op
			if len(op.Tags) == 0 {
				t.Fatalf("%s has no tag", op.OperationID)
			}
			// Every kind has a watch operation that is named after its tag.
			if strings.EqualFold(op.Summary, "Watch "+op.Tags[0]) {
				optional[op.Tags[0]] = true
			}
		}
	}

	tests := testNames(t, "..")
	row := regexp.MustCompile("(?m)^\\| `([A-Z]+ /[^`]*)` \\| (\\w+) \\| (.*) \\|$")
	name := regexp.MustCompile("`(Test\\w+)`")
	for _, page := range []string{"cloud-api.md", "hub-api.md", "atlas-api.md"} {
		text, err := os.ReadFile(filepath.Join("../docs/reference", page))
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range row.FindAllStringSubmatch(string(text), -1) {
			route, role := m[1], m[2]
			op, ok := want[route]
			if !ok {
				t.Errorf("%s: unknown or duplicate route %s", page, route)
				continue
			}
			if op.Access != role {
				t.Errorf("%s: %s needs the role %s, not %s", page, route, op.Access, role)
			}
			if page != "atlas-api.md" { // it omits the generic routes
				delete(optional, op.Tags[0])
			}
			delete(want, route)
			if !name.MatchString(m[3]) {
				t.Errorf("%s: %s has no test", page, route)
			}
		}
		for _, m := range name.FindAllStringSubmatch(string(text), -1) {
			if !tests[m[1]] {
				t.Errorf("%s: there is no test %s", page, m[1])
			}
		}
	}
	for route, op := range want {
		if !optional[op.Tags[0]] {
			t.Errorf("docs/reference has no row for %s (%s)", route, op.Access)
		}
	}
}

// testNames returns the names of all tests under dir.
func testNames(t *testing.T, dir string) map[string]bool {
	t.Helper()
	names, declared := map[string]bool{}, regexp.MustCompile(`(?m)^func (Test\w+)\(`)
	err := filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, "_test.go") {
			return err
		}
		text, err := os.ReadFile(path)
		for _, m := range declared.FindAllSubmatch(text, -1) {
			names[string(m[1])] = true
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return names
}
