package cli

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"freehold.dev/freehold/api/meta"
)

func TestDiff(t *testing.T) {
	s := newShell(t)
	path := s.file("prod.yaml", prodYAML)
	out := s.ok("diff", "-f", path)
	for _, want := range []string{"+++ tenant/prod\n", "+  talosVersion: 1.12.6\n", "+++ node-group/workers\n", "+  count: 2\n"} {
		if !strings.Contains(out, want) {
			t.Errorf("%q is not in\n%s", want, out)
		}
	}
	if r := s.run("get", "tenants"); r.out != "" {
		t.Fatalf("a diff created: %s", r.out)
	}
	s.ok("apply", "-f", path)
	if out := s.ok("diff", "-f", path); out != "" {
		t.Errorf("unexpected diff:\n%s", out)
	}
	// Machine diffs need the secrets of an applied tenant, so add some to the real response.
	s.intercept("POST /api/v1/manifests", func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		recorder := httptest.NewRecorder()
		next.ServeHTTP(recorder, r)
		var o meta.ManifestResults
		_ = json.Unmarshal(recorder.Body.Bytes(), &o)
		o.Items[1].DryRun = &meta.DryRun{Machines: []meta.MachineDifference{
			{DisplayName: "m1", NodeGroup: "workers", Diff: "-a\n+b\n"}, {DisplayName: "m2", NodeGroup: "workers", Diff: "-a\n+b\n"},
		}, Consequences: []meta.Consequence{{Effect: meta.EffectReboot, Kind: "Machine", Parent: "prod", Name: "m1", Message: "upgrade"}}}
		_ = json.NewEncoder(w).Encode(o)
	})
	path = s.file("prod.yaml", strings.Replace(prodYAML, "kubernetesVersion: 1.35.0", "kubernetesVersion: 1.35.1", 1))
	out = s.ok("diff", "-f", path)
	if !strings.Contains(out, "-  kubernetesVersion: 1.35.0\n+  kubernetesVersion: 1.35.1\n") ||
		!strings.HasSuffix(out, "# machine configuration in node group workers: m1, m2\n-a\n+b\n# would reboot Machine prod/m1: upgrade\n") {
		t.Errorf("diff of a version change:\n%s", out)
	}
	if out := s.ok("apply", "-f", path, "--dry-run"); !strings.Contains(out, "(dry run)\n  would reboot Machine prod/m1: upgrade\n") {
		t.Errorf("dry run of a version change:\n%s", out)
	}
	if got := s.ok("get", "tenant", "prod", "-o", "jsonpath={.spec.kubernetesVersion}"); got != "1.35.0\n" {
		t.Errorf("diff changed the version to %s", got)
	}
}
