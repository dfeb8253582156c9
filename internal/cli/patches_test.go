package cli

import (
	"strings"
	"testing"
)

const patchYAML = `kind: ConfigPatch
tenant: prod
metadata: {name: swap}
spec:
  targetRole: worker
  patch: |
    machine:
      sysctls:
        vm.swappiness: "1"
`

func TestConfigPatches(t *testing.T) {
	s := newShell(t)
	s.file("prod.yaml", patchYAML+`---
kind: Tenant
metadata: {name: prod}
spec: {kubernetesVersion: 1.35.0, talosVersion: 1.12.6}
`)
	file := s.home + "/prod.yaml"
	want(t, s.ok("apply", "-f", file, "--dry-run=client"), "tenant/prod created (dry run)", "patch/swap created (dry run)")
	want(t, s.ok("apply", "-f", file), "tenant/prod created", "patch/swap created")
	want(t, s.ok("apply", "-f", file), "tenant/prod unchanged", "patch/swap unchanged")
	if f := strings.Fields(s.ok("get", "patches", "-t", "prod")); len(f) != 12 || f[0] != "NAME" || f[6] != "swap" || f[7] != "worker" {
		t.Errorf("the table is %q", f)
	}
	if out := s.ok("get", "configpatch", "swap", "-t", "prod", "-o", "yaml"); !strings.Contains(out, "kind: ConfigPatch\n") || !strings.Contains(out, "vm.swappiness") {
		t.Errorf("as YAML:\n%s", out)
	}
	if out := s.ok("describe", "patch", "swap", "-t", "prod"); strings.Contains(out, "swappiness") {
		t.Errorf("a description shows the patch, which may hold secrets:\n%s", out)
	}
	want(t, s.ok("delete", "patch", "swap", "-t", "prod"), "patch/swap deleted")
	s.ok("apply", "-f", file)
	if out := s.ok("delete", "-f", file, "--wait=false"); !strings.HasPrefix(out, "patch/swap will be deleted with tenant/prod\n") {
		t.Errorf("deleted with its tenant:\n%s", out)
	}
}
