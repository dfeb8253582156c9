//go:build integration

package test

import (
	"bufio"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
)

// demo starts the demo with its own TMPDIR.
func demo(t *testing.T) (cmd *exec.Cmd, lines <-chan string, dir string) {
	t.Helper()
	dir = t.TempDir()
	home := t.TempDir()
	cmd = exec.Command(filepath.Join(bin, "freehold"), "demo")
	cmd.Env = append(os.Environ(), "TMPDIR="+dir, "HOME="+home, "XDG_CONFIG_HOME=")
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	cmd.Stderr = cmd.Stdout
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if cmd.ProcessState == nil {
			_ = cmd.Process.Kill()
			_ = cmd.Wait()
		}
	})
	all := make(chan string, 10_000)
	go func() {
		defer close(all)
		for s := bufio.NewScanner(out); s.Scan(); {
			all <- s.Text() + "\n"
		}
	}()
	return cmd, all, dir
}

// readTo reads lines up to the first that contains text. If text is empty, it reads all of them.
func readTo(t *testing.T, lines <-chan string, text string) string {
	t.Helper()
	seen := ""
	for text == "" || !strings.Contains(seen, text) {
		line := wait.Receive(t, "the demo's next line after:\n"+seen, lines)
		if line == "" {
			break
		}
		seen += line
	}
	if !strings.Contains(seen, text) {
		t.Fatalf("the demo exited before it printed %q:\n%s", text, seen)
	}
	return seen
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
	cmd, lines, dir := demo(t)
	out := readTo(t, lines, "")
	if err := cmd.Wait(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	for _, want := range []string{"/readyz: ok", "v1.12.6", "tenant/demo deleted", "used its kubeconfig and deleted it"} {
		if !strings.Contains(out, want) {
			t.Errorf("output lacks %q:\n%s", want, out)
		}
	}
	assertCleanedUp(t, dir)
}

func TestInterruptedDemoCleansUp(t *testing.T) {
	t.Parallel()
	cmd, lines, dir := demo(t)
	readTo(t, lines, "apply started")
	if err := cmd.Process.Signal(os.Interrupt); err != nil {
		t.Fatal(err)
	}
	out := readTo(t, lines, "")
	err := cmd.Wait()
	var exit *exec.ExitError
	if !errors.As(err, &exit) || exit.ExitCode() != 130 {
		t.Errorf("%v, want exit status 130\n%s", err, out)
	}
	assertCleanedUp(t, dir)
}

func TestFailedDemoReportsCause(t *testing.T) {
	t.Parallel()
	cmd, lines, dir := demo(t)
	readTo(t, lines, "apply started")
	// Kill the demo's server.
	for _, pid := range childrenOf(cmd.Process.Pid) {
		if p, err := os.FindProcess(pid); err == nil {
			_ = p.Signal(syscall.SIGKILL)
		}
	}
	out := readTo(t, lines, "")
	err := cmd.Wait()
	var exit *exec.ExitError
	if !errors.As(err, &exit) || exit.ExitCode() != 1 || !strings.Contains(out, "freehold dev exited unexpectedly") {
		t.Errorf("%v, want exit status 1 and the reason\n%s", err, out)
	}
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
