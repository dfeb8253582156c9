package cli

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/server/servertest"
)

const prodYAML = `# the group comes first on purpose
kind: NodeGroup
tenant: prod
metadata:
  name: workers
  labels: {rezuscloud.io/role: worker}
spec:
  count: 2
  providerClass: metal
---
apiVersion: freehold.dev/v1
kind: Tenant
metadata:
  name: prod
  labels: {env: prod}
spec:
  kubernetesVersion: 1.35.0
  talosVersion: 1.12.6
---
# nothing but a comment
---
kind: Machine
metadata: {labels: {rack: b}}
spec: {managementAddress: 10.0.0.9}
`

func TestApply(t *testing.T) {
	s := newShell(t)
	path := s.file("prod.yaml", prodYAML)
	dry := s.ok("apply", "-f", path, "--dry-run")
	want(t, dry, "machine/(new) created (dry run)", "tenant/prod created (dry run)", "node-group/workers created (dry run)")
	if r := s.run("get", "tenants"); r.out != "" {
		t.Fatalf("a dry run created: %s", r.out)
	}
	out := s.ok("apply", "-f", path)
	if !strings.Contains(out, "tenant/prod created\nnode-group/workers created\n") || !strings.HasPrefix(out, "machine/") {
		t.Fatal(out)
	}
	before := s.revision()
	out = s.ok("apply", "-f", path)
	if strings.Count(out, " unchanged\n") != 3 {
		t.Fatalf("a second time:\n%s", out)
	}
	s.assertRevision(before)
	changed := s.file("prod.yaml", strings.NewReplacer("count: 2", "count: 3", "env: prod", "env: live").Replace(prodYAML))
	want(t, s.ok("apply", "-f", changed, "--dry-run=client"),
		firstLine(out)+" (dry run)", "tenant/prod configured (dry run)", "node-group/workers configured (dry run)")
	out = s.ok("apply", "-f", changed)
	if !strings.HasSuffix(out, "tenant/prod configured\nnode-group/workers configured\n") {
		t.Fatal(out)
	}
	if got := s.ok("get", "ng", "workers", "-t", "prod", "-o", "jsonpath={.spec.count}"); got != "3\n" {
		t.Fatal(got)
	}
}

func TestApplyExplainsALostResponse(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		const route, note = "POST /api/v1/manifests", "either all of the manifests or none"
		const pool = "kind: AddressPool\nmetadata: {name: lab}\nspec: {ranges: [192.0.2.0/28]}\n"
		invalid := s.file("invalid.yaml", strings.Replace(pool, "/28", "/99", 1))
		if out := s.fails("apply", "-f", invalid); strings.Contains(out, note) {
			t.Errorf("a rejection leaves the outcome open: %s", out)
		}

		s.intercept(route, func(_ http.ResponseWriter, r *http.Request, next http.Handler) {
			next.ServeHTTP(httptest.NewRecorder(), r)
			panic(http.ErrAbortHandler)
		})
		path := s.file("pool.yaml", pool)
		has(t, s.fails("apply", "-f", path), note)
		s.intercept(route, nil)
		s.ok("diff", "-f", path, "--exit-code")
	})
}

func firstLine(s string) string { return s[:strings.IndexByte(s, '\n')] }

func TestApplyMergesLabels(t *testing.T) {
	s := newShell(t)
	s.ok("create", "tenant", "prod", "--labels", "theirs=x,old=y")
	s.stdin = `{"kind":"Tenant","metadata":{"name":"prod","labels":{"mine":"z","old":null}},"spec":{"kubernetesVersion":"1.35.0","talosVersion":"1.12.6"}}`
	want(t, s.ok("apply", "-f", "-"), "tenant/prod configured")
	has(t, s.ok("get", "tenant", "prod", "--show-labels", "--no-headers"), " mine=z,theirs=x\n")
}

func TestApplyRejectsDeletingObject(t *testing.T) {
	s := newShell(t)
	s.ok("apply", "-f", s.file("a.yaml", prodYAML))
	s.ok("delete", "tenant", "prod", "--wait=false")
	if e := s.fails("apply", "-f", s.home+"/a.yaml"); !strings.Contains(e, "the resource is being deleted") {
		t.Fatal(e)
	}
}

func TestApplyRejectsInvalidManifests(t *testing.T) {
	server := servertest.New(t)
	for name, c := range map[string]struct{ content, want string }{
		"no kind":            {"metadata: {name: a}", "document 1: kind is required"},
		"pipeline":           {"input: {stdin: {}}\noutput: {drop: {}}", "freehold run stream"},
		"other kind":         {"kind: Pod\nmetadata: {name: a}", `unknown resource type "Pod"`},
		"read-only kind":     {"kind: Provider\nmetadata: {name: a}", `providers do not support create`},
		"unknown field":      {"kind: Tenant\nmetadata: {name: a}\nspecs: {}", `unknown field "specs"`},
		"duplicate key":      {"kind: Tenant\nkind: Tenant", `already set`},
		"no name":            {"kind: Tenant\nspec: {}", "metadata.name is required"},
		"no tenant":          {"kind: NodeGroup\nmetadata: {name: a}", "field tenant or the label"},
		"two tenants":        {"kind: NodeGroup\ntenant: a\nmetadata: {name: a, labels: {rezuscloud.io/tenant: b}}", `tenant is "a", but the label`},
		"declared twice":     {"kind: Tenant\nmetadata: {name: a}\n---\nkind: Tenant\nmetadata: {name: a}", "already declared"},
		"other version":      {"apiVersion: v1\nkind: Tenant\nmetadata: {name: a}", "apiVersion must be freehold.dev/v1"},
		"not YAML":           {"{{{", "document 1"},
		"numeric label":      {"kind: Tenant\nmetadata: {name: a, labels: {rack: 4}}", "put it in quotes"},
		"stream field":       {"kind: Stream\nnode: a\nmetadata: {name: a}\nspec: {stat: stopped}", "spec.stat: unknown field"},
		"duplicate JSON key": {`{"kind":"Tenant","metadata":{"name":"a","name":"b"}}`, `duplicate field "metadata.name"`},
		"aliases":            {"[&a " + strings.Repeat("x", 100_000) + strings.Repeat(", *a", 40_000) + "]", "too large after expanding"},
		"no separator":       {"{kind: Node, metadata: {name: a}}\n{kind: Node, metadata: {name: b}}", "did not find expected <document start>"},
		"lost indentation":   {" kind: Node\n metadata: {name: a}\nspec: {}", "did not find expected <document start>"},
		"node name":          {"kind: Node\nmetadata: {name: a b}", "metadata.name: Invalid value"},
		"stream name":        {"kind: Stream\nnode: a\nmetadata: {name: a/b}", "metadata.name: Invalid value"},
		"array":              {"- kind: Tenant", "expected an object"},
		"numeric parent":     {"kind: Stream\nnode: 12\nmetadata: {name: a}", "node must be a string"},
		"no config":          {"kind: Stream\nnode: a\nmetadata: {name: a}", "spec.config: is required"},
		"empty":              {"# nothing\n", "no resources found"},
	} {
		t.Run(name, func(t *testing.T) {
			s := newShellOn(t, server)
			defer s.assertRevision(s.revision())
			e := s.fails("apply", "-f", s.file("x.yaml", c.content))
			has(t, e, c.want)
		})
	}
}

func TestApplySubdirectories(t *testing.T) {
	s := newShell(t)
	s.file("site/a.yaml", "kind: Node\nmetadata: {name: a}")
	s.file("site/eu/berlin/b.yaml", "kind: Node\nmetadata: {name: b}")
	s.file("site/.github/ci.yaml", "jobs: {}")
	has(t, s.run("apply", "-f", "site").err, "site/eu; use -R")
	want(t, s.ok("apply", "-Rf", "site"), "node/a unchanged", "node/b created")
}

func TestApplyFlowStyleDocuments(t *testing.T) {
	s := newShell(t)
	s.stdin = `{"kind":"Node","metadata":{"name":"a"}}` + "\n---\n{kind: Node, metadata: {name: b}}\n...\n"
	want(t, s.ok("apply", "-f", "-"), "node/a created", "node/b created")
}

func TestApplyObjectNamedEvents(t *testing.T) {
	s := newShell(t)
	has(t, s.fails("get", "tenant/events"), "not found")
	s.stdin = "kind: User\nmetadata: {name: events}\nspec: {role: view, password: a-long-enough-password}"
	want(t, s.ok("apply", "-f", "-"), "user/events created")
	want(t, s.ok("get", "user/events", "-o", "name"), "user/events")
}

func TestApplyAndDeleteDirectory(t *testing.T) {
	s := newShell(t)
	s.file("conf/a-group.yaml", "kind: NodeGroup\ntenant: prod\nmetadata: {name: w, labels: {rezuscloud.io/role: worker}}\nspec: {count: 1, providerClass: metal}\n")
	s.file("conf/b-tenant.json", `{"kind":"Tenant","metadata":{"name":"prod"},"spec":{"kubernetesVersion":"1.35.0","talosVersion":"1.12.6"}}`)
	s.file("conf/notes.txt", "not a manifest")
	want(t, s.ok("apply", "-f", s.home+"/conf"), "tenant/prod created", "node-group/w created")
	want(t, s.ok("delete", "-f", s.home+"/conf", "--wait=false"), "node-group/w will be deleted with tenant/prod", "tenant/prod is being deleted")
}

const edgeYAML = `kind: Stream
node: edge
metadata: {name: orders}
spec:
  config:
    input: {generate: {mapping: root = "hello"}}
    output: {stdout: {}}
---
kind: Node
metadata: {name: edge, labels: {site: berlin}}
spec: {config: "log_level: debug"}
`

func TestApplyTenantsAndStreams(t *testing.T) {
	s := newShell(t)
	s.file("site/edge.yaml", edgeYAML)
	s.file("site/prod.yaml", "kind: Tenant\nmetadata: {name: prod}\nspec: {kubernetesVersion: 1.35.0}\n")
	has(t, s.ok("diff", "-f", "site"), "+++ tenant/prod", "+++ stream/edge/orders")
	want(t, s.ok("get", "tenants,nodes,cv"))
	want(t, s.ok("apply", "-f", "site"), "tenant/prod created", "node/edge created", "stream/edge/orders created")

	before := s.ok("get", "tenants,cv,op", "-o", "jsonpath={.items[*].metadata['name','resourceVersion']}")
	want(t, s.ok("apply", "-f", "site"), "tenant/prod unchanged", "node/edge unchanged", "stream/edge/orders unchanged")
	want(t, s.ok("diff", "-f", "site"))
	has(t, s.fails("create", "-f", "site"), "already exists")
	s.stdin = "kind: Stream\nnode: edge\nmetadata: {name: orders}\nspec: {configVersion: cfg-2}\n"
	want(t, s.ok("apply", "-f", "-"), "stream/edge/orders unchanged")
	s.file("site/edge.yaml", strings.Replace(edgeYAML, "output", "outptu", 1))
	has(t, s.fails("apply", "-f", "site", "--dry-run"), "spec.config: invalid configuration: line 4", "outptu")
	s.file("site/edge.yaml", strings.NewReplacer("hello", "bye", "debug", "info").Replace(edgeYAML))
	has(t, s.ok("diff", "-f", "site"), `-        mapping: root = "hello"`, `+        mapping: root = "bye"`)
	want(t, s.ok("get", "tenants,cv,op", "-o", "jsonpath={.items[*].metadata['name','resourceVersion']}"), strings.TrimSpace(before))

	want(t, s.ok("apply", "-f", "site"), "tenant/prod unchanged", "node/edge configured", "stream/edge/orders configured")
	has(t, s.ok("get", "streams,nodes", "-o", "yaml"), "bye", "log_level: info")
	has(t, s.ok("wait", "-f", "site/edge.yaml", "--for=condition=Ready=False"), "node/edge", "stream/edge/orders")
}
