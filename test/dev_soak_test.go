//go:build integration && soak

//soak:part server-faults

package test

import (
	"strings"
	"testing"
)

// A sandbox keeps its tenants and machines across both a clean stop and a crash.
func TestSandboxPersistsState(t *testing.T) {
	t.Parallel()
	home := t.TempDir()
	s := startSandbox(t, home)
	s.cli(t, "create", "tenant", "prod", "--control-planes", "1", "--workers", "1", "--wait", "--timeout", "2m")
	before := s.cli(t, "get", "machines", "-t", "prod", "-o", "jsonpath={.items[*].metadata.name}")

	if code := s.Terminate(); code != 0 {
		t.Errorf("stopped with exit code %d", code)
	}
	s = startSandbox(t, home)
	s.cli(t, "wait", "tenant/prod", "--for=ready", "--timeout", "2m")
	if after := s.cli(t, "get", "machines", "-t", "prod", "-o", "jsonpath={.items[*].metadata.name}"); after != before {
		t.Errorf("machines changed across the restart:\n%s\n%s", before, after)
	}

	s.cli(t, "scale", "node-group", "prod-worker", "--count", "2", "-t", "prod")
	s.Kill()
	s = startSandbox(t, home)
	s.cli(t, "wait", "tenant/prod", "--for=ready", "--timeout", "2m")
	s.cli(t, "delete", "tenant", "prod", "--timeout", "2m")
	if out := s.cli(t, "get", "tenants"); strings.Contains(out, "prod") {
		t.Errorf("the tenant is still there:\n%s", out)
	}
	if code := s.Terminate(); code != 0 {
		t.Errorf("stopped with exit code %d", code)
	}
}

func TestSecondSandboxSaysThatItTakesTheContext(t *testing.T) {
	t.Parallel()
	home := t.TempDir()
	first := startSandbox(t, home)
	second := start(t, first.env(), "freehold", "dev", "--data", t.TempDir(), "--listen", "127.0.0.1:0", "--machines", "0")
	second.AwaitOutput(`"freehold login ` + strings.TrimSuffix(first.ReadyField("api"), "/") + `" reaches it`)
	if out := first.Output(); strings.Contains(out, "now leads here") {
		t.Errorf("the first sandbox replaced no context, but printed:\n%s", out)
	}
}
