//go:build integration && soak

//soak:part server-faults

package test

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
)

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
		for field := range strings.FieldsSeq(string(data)) {
			if child, err := strconv.Atoi(field); err == nil {
				children = append(children, child)
			}
		}
	}
	return children
}
