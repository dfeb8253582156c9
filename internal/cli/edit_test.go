package cli

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"testing"
)

func TestPatchAndEdit(t *testing.T) {
	s := newShell(t)
	t.Setenv("TMPDIR", s.home)
	s.ok("apply", "-f", s.file("site.yaml", prodYAML+"---\n"+edgeYAML))
	for _, c := range []struct{ target, field, from, to string }{
		{"tenant/prod", "kubernetesVersion", "1.35.0", "1.35.1"},
		{"node-group/prod/workers", "count", "2", "3"},
		{"stream/edge/orders", "state", "running", "stopped"},
	} {
		value := func() string { return s.ok("get", c.target, "-o", "jsonpath=.spec."+c.field) }
		edit := func(to string) result {
			s.env["EDITOR"] = fmt.Sprintf("sed -i 's/%s: .*/%[1]s: %s/'", c.field, to)
			return s.run("edit", c.target)
		}
		patch := fmt.Sprintf("spec: {%s: %s}", c.field, c.to)
		want(t, s.ok("patch", c.target, "-p", patch), c.target+" patched")
		want(t, s.ok("patch", c.target, "-p", patch), c.target+" unchanged")
		want(t, value(), c.to)
		has(t, s.fails("patch", c.target, "-p", `{"spec":{"typo":1}}`), "typo")
		has(t, s.fails("patch", c.target, "-p", `{"metadata":{"name":"other"}}`), "name")

		want(t, edit(c.from).out, c.target+" edited")
		want(t, edit(c.from).out, c.target+" unchanged")
		rejected := edit("invalid")
		saved, _ := filepath.Glob("freehold-edit-*")
		if len(saved) != 1 || rejected.code != 1 {
			t.Fatalf("saved files %q after %+v", saved, rejected)
		}
		has(t, rejected.err, saved[0], c.field)
		must(t, os.Remove(saved[0]))
		want(t, value(), c.from)
	}
	has(t, s.fails("edit", "provider/metal"), "providers do not support update")
	has(t, s.fails("label", "stream/edge/orders", "a=b"), "do not support custom labels")
	s.fails("patch", "tenant/prod")
}

func TestEditLosesNoChanges(t *testing.T) {
	const setCount = "sed -i 's/count: 2/count: 3/'"
	for name, c := range map[string]struct{ editor, concurrentPatch, wantErr, want string }{
		"other field":   {setCount, "metadata: {labels: {a: b}}", "", "3b"},
		"same value":    {setCount, "spec: {count: 3}", "", "3"},
		"same field":    {setCount, "spec: {count: 4}", "conflict", "4"},
		"editor fails":  {setCount + ` "$1"; false`, "", "run editor", "2"},
		"two documents": {`printf -- '---\ncount: 3' >>`, "", "unexpected content", "2"},
	} {
		t.Run(name, func(t *testing.T) {
			const target, route = "ng/prod/workers", "PUT /api/v1/tenants/prod/node-groups/workers"
			s := newShell(t)
			t.Setenv("TMPDIR", s.home)
			s.ok("apply", "-f", s.file("site.yaml", prodYAML))
			s.env["EDITOR"] = c.editor
			s.intercept(route, func(w http.ResponseWriter, r *http.Request, next http.Handler) {
				s.intercept(route, nil)
				s.run("patch", target, "-p", c.concurrentPatch)
				next.ServeHTTP(w, r)
			})
			if c.wantErr == "" {
				s.ok("edit", target)
			} else {
				has(t, s.fails("edit", target), c.wantErr)
				saved, _ := filepath.Glob("freehold-edit-*")
				if len(saved) != 1 {
					t.Fatalf("saved files = %q, want one", saved)
				}
				content, err := os.ReadFile(saved[0])
				must(t, err)
				has(t, string(content), "count: 3")
			}
			want(t, s.ok("get", target, "-o", "jsonpath={.spec.count}{.metadata.labels.a}"), c.want)
		})
	}
}
