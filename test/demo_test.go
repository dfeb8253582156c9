//go:build integration

package test

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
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

func TestInterruptedDemoCleansUp(t *testing.T) {
	t.Parallel()
	p, dir := demo(t)
	p.AwaitOutput("apply started")
	if err := p.Signal(syscall.SIGINT); err != nil {
		t.Fatal(err)
	}
	if code := p.ExitCode(); code != 130 {
		t.Errorf("exit code %d, want 130", code)
	}
	assertCleanedUp(t, dir)
}

func TestFailedDemoReportsCause(t *testing.T) {
	t.Parallel()
	p, dir := demo(t)
	p.AwaitOutput("apply started")
	// Kill the demo's server.
	for _, pid := range childrenOf(p.PID()) {
		_ = syscall.Kill(pid, syscall.SIGKILL)
	}
	if code := p.ExitCode(); code != 1 {
		t.Errorf("exit code %d, want 1", code)
	}
	p.AwaitOutput("freehold dev exited unexpectedly")
	assertCleanedUp(t, dir)
}

func childrenOf(pid int) []int {
	var children []int
	tasks, _ := filepath.Glob("/proc/" + strconv.Itoa(pid) + "/task/*/children")
	for _, task := range tasks {
		data, _ := os.ReadFile(task)
		for _, field := range strings.Fields(string(data)) {
			if child, err := strconv.Atoi(field); err == nil {
				children = append(children, child)
			}
		}
	}
	return children
}
