//go:build integration

package test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
)

// demo starts the demo with its own TMPDIR.
func demo(t *testing.T) (p *proctest.Process, dir string) {
	t.Helper()
	dir = t.TempDir()
	env := []string{"TMPDIR=" + dir, "HOME=" + t.TempDir(), "XDG_CONFIG_HOME="}
	return launch(t, env, "freehold", "demo"), dir
}

// assertCleanedUp checks that dir is empty and that no process refers to it.
func assertCleanedUp(t *testing.T, dir string) {
	t.Helper()
	entries, err := os.ReadDir(dir)
	if err != nil || len(entries) > 0 {
		t.Errorf("leftover temporary files: %v, %v", entries, err)
	}
	processes, err := filepath.Glob("/proc/[0-9]*/cmdline")
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range processes {
		if line, err := os.ReadFile(p); err == nil && strings.Contains(string(line), dir) {
			t.Errorf("still running: %s", strings.ReplaceAll(string(line), "\x00", " "))
		}
	}
}

func TestDemo(t *testing.T) {
	t.Parallel()
	p, dir := demo(t)
	if err := p.Wait(); err != nil {
		t.Fatal(err)
	}
	out := p.Output()
	for _, want := range []string{"/readyz: ok", "v1.12.6", "tenant/demo deleted", "used its kubeconfig and deleted it"} {
		if !strings.Contains(out, want) {
			t.Errorf("output lacks %q:\n%s", want, out)
		}
	}
	assertCleanedUp(t, dir)
}
