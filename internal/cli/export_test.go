package cli

import (
	"encoding/json"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/api/meta"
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
		has(t, export.out, "catalog: ubuntu-24.04", "vm.max_map_count", "nginx")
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

		other := newShellOn(t, servertest.NewInMemory(t, offline))
		other.httpClient = other.server.HTTPClient
		other.ok("create", "config-version", "-f", other.file("unrelated.yaml", processConfig))
		other.stdin = "kind: Rollout\nmetadata: {name: ticker}\nspec: {configVersion: cfg-1}"
		has(t, other.fails("apply", "-f", "-"), "spec.configVersion", "different content on each server")
		other.stdin = export.out
		has(t, other.exits(3, "apply", "-f", "-"), "secret/db skipped", "patch/proxy skipped", "node-group/proxied-too skipped")
		has(t, other.exits(2, "diff", "-f", "-", "--exit-code"), "secret/db: does not exist")
		want(t, completeManifests(other.ok("export", "--all"))+"\n", completeManifests(export.out))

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
