package tofutest

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
)

// Version is the OpenTofu version that the test double reports.
const Version = "1.12.6"

// Double is the path of the OpenTofu test double. [Run] sets it.
var Double string

// Run builds the test double, runs the tests and returns their exit code.
func Run(m *testing.M) int {
	// A shell starts background jobs with SIGINT ignored. A supervisor would inherit that and miss an
	// interrupt during startup. Catching the signal, as the server does, gives children the default.
	if signal.Ignored(os.Interrupt) {
		signal.Notify(make(chan os.Signal, 1), os.Interrupt)
	}
	dir, err := os.MkdirTemp("", "double")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(dir) //nolint:errcheck // temporary directory
	Double = filepath.Join(dir, "tofu-double")
	// Build without the race detector: the binary is started hundreds of times.
	build := exec.CommandContext(context.Background(), "go", "build", "-buildvcs=false", "-o", Double, "freehold.dev/freehold/internal/cloud/tofu/tofutest/double")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		fmt.Fprintf(os.Stderr, "build the OpenTofu test double: %v\n%s", err, out)
		return 1
	}
	return m.Run()
}

// Supervisor returns the supervisor command. It prefers the server binary that make built, which
// starts faster than a test binary built with the race detector.
func Supervisor() ([]string, error) {
	program, err := proctest.BinaryOrSelf("freehold")
	return []string{program, "tofu-run"}, err
}
