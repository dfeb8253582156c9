package cli

import (
	"encoding/json"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
)

// offline makes downloads from the image catalog fail without leaving the machine.
func offline(c *server.Config) { c.ImageMirror = "http://127.0.0.1:1" }

func TestExportRebuildsEveryKind(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.enroll("local")
		s.ok("apply", "-f", filepath.Join(testdata, "site.yaml"), "--set", "site")
		<-time.After(5 * time.Second)
		s.ok("get", "stream/local/ticker")
		export := s.run("export", "--all")
		assertCoversKinds(t, s, export.out)
		has(t, export.out, "catalog: ubuntu-24.04", "vm.max_map_count", "nginx", "unschedulable: true")
		has(t, export.err, "only if you rebuild", "secret/db: spec.value", "user/ada", "image/debian: the uploaded rootfs", "host/h1", "vm-snapshots: left out")
		for _, local := range []string{"hunter2", "cfg-", "uid", "status", "restarts", "retries", "rechecks", "node: local", meta.AnnotationSet} {
			if strings.Contains(export.out, local) {
				t.Errorf("the export contains %q:\n%s", local, export.out)
			}
		}
		has(t, s.ok("export", "vm/db", "--include-sensitive"), "hunter2")
		has(t, s.fails("export", "stream/local/ticker"), "belongs to another object")

		s.stdin = export.out
		before := s.revision()
		want(t, s.ok("diff", "-f", "-", "--set", "site", "--prune"))
		s.ok("apply", "-f", "-", "--set", "site", "--prune")
		s.assertRevision(before)

		sensitive := s.ok("export", "--all", "--include-sensitive")
		var region *atlastest.Region
		other := newShellOn(t, servertest.NewInMemory(t, func(c *server.Config) {
			offline(c)
			c.Hooks.Connect = func(h *atlas.Host) *metal.Client { return region.Connect(h) }
		}))
		region = atlastest.NewRegionIn(t, other.server.Store)
		other.httpClient = other.server.HTTPClient
		other.ok("create", "config-version", "-f", other.file("unrelated.yaml", processConfig))
		other.stdin = "kind: Rollout\nmetadata: {name: ticker}\nspec: {configVersion: cfg-1}"
		has(t, other.fails("apply", "-f", "-"), "spec.configVersion", "different content on each server")
		other.stdin = export.out
		has(t, other.exits(3, "apply", "-f", "-"), "user/ada created", "secret/db skipped", "patch/proxy skipped", "node-group/proxied-too skipped")
		has(t, other.exits(2, "diff", "-f", "-", "--exit-code"), "secret/db: does not exist")
		want(t, completeManifests(other.ok("export", "--all"))+"\n", completeManifests(export.out))

		region.AddHost("h1", atlastest.Capacity(8192))
		region.AddHost("h2", atlastest.Capacity(4096))
		other.ok(other.applying("", "{kind: Secret, metadata: {name: db}, spec: {selector: site=berlin, value: hunter2}}")...)
		other.ok(other.applying("", "{kind: NotificationChannel, metadata: {name: ops}, spec: {url: 'ntfy://ntfy.example.com/other'}}")...)
		other.ok(other.applying("", sensitive)...) // has the redacted fields
		want(t, other.ok("export", "--all", "--include-sensitive")+"\n", sensitive)
		other.stdin = export.out
		other.ok("diff", "-f", "-", "--exit-code")

		other.stdin = strings.Replace(s.ok("get", "rollout/ticker", "-o", "yaml"), "/yes", "/false", 1)
		has(t, other.ok("diff", "-f", "-"), "-    command: /usr/bin/yes\n+    command: /usr/bin/false\n")
	})
}

// assertCoversKinds requires that each kind is in the export, or says why it is not.
func assertCoversKinds(t *testing.T, s *shell, export string) {
	t.Helper()
	var kinds meta.APIResourceList
	must(t, json.Unmarshal([]byte(s.ok("api-resources", "-o", "json")), &kinds))
	if len(kinds.Items) == 0 {
		t.Fatal("no kinds")
	}
	for _, kind := range kinds.Items {
		rules := kind.Manifests
		readOnlyAdapter := kind.SchemaPath == "" && !kind.Supports(meta.VerbCreate)
		if rules.Exported == (rules.Reason != "") && !readOnlyAdapter {
			t.Errorf("%s: set either Exported or Reason in Info.Manifests", kind.Kind)
		}
		if found := strings.Contains(export, "\nkind: "+kind.Kind+"\n"); found != rules.Exported {
			t.Errorf("%s: in the export: %t, want %t; an exported kind needs a sample in testdata/site.yaml", kind.Kind, found, rules.Exported)
		}
	}
}

// completeManifests returns the documents from which an empty server creates objects.
func completeManifests(export string) string {
	return strings.Join(slices.DeleteFunc(strings.Split(export, "---\n"), func(document string) bool {
		return strings.Contains(document, meta.AnnotationIncomplete) || strings.Contains(document, "name: proxied")
	}), "---\n")
}

func TestUserWithoutPassword(t *testing.T) {
	s := newShell(t)
	has(t, s.run(s.applying("", "{kind: User, metadata: {name: ada}, spec: {role: admin}}")...).err, "set password")
	for _, guess := range []string{"", "hunter2"} {
		if _, err := s.server.Admin.Login(t.Context(), "ada", guess); err == nil {
			t.Errorf("logged in with %q", guess)
		}
	}
	has(t, s.fails("delete", "user/admin"), "last")
	s.stdin = "hunter2"
	s.okLine("set password user/ada --password-stdin")
	s.server.Login(t, "ada", "hunter2")
}

func TestPlaceholderNeverReplacesAPatch(t *testing.T) {
	s := newShell(t)
	s.ok(s.applying("", tenantA)...)
	for field, manifest := range map[string]string{
		"spec.patch":                  "{kind: ConfigPatch, tenant: a, metadata: {name: p}, spec: {patch: '[redacted]'}}",
		"spec.configPatches[0].patch": strings.Replace(tenantA, "1.35.0", "1.35.0, configPatches: [{name: p, patch: '[redacted]'}]", 1),
	} {
		has(t, s.fails(s.applying("", manifest, groupA)...), field)
	}
}
