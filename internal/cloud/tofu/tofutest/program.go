package tofutest

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"testing"
)

// Version of OpenTofu that the double says it is.
const Version = "1.12.6"

// Double is the path of the program that stands in for OpenTofu, in tests that [Run] runs.
var Double string

// Run builds the double, runs a package's tests, and takes it away. It answers the exit code.
func Run(m *testing.M) int {
	// A shell starts background jobs with SIGINT ignored. A supervisor would inherit that and miss an
	// interrupt during startup. Catching the signal, as the server does, gives children the default.
	if signal.Ignored(os.Interrupt) {
		signal.Notify(make(chan os.Signal, 1), os.Interrupt)
	}
	folder, err := os.MkdirTemp("", "double")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(folder) //nolint:errcheck // it is temporary
	Double = filepath.Join(folder, "tofu-double")
	// Never with race detection: it is started hundreds of times.
	build := exec.CommandContext(context.Background(), "go", "build", "-o", Double, "freehold.dev/freehold/internal/cloud/tofu/tofutest/double")
	build.Env = append(os.Environ(), "CGO_ENABLED=0", "GOFLAGS=-buildvcs=false")
	if out, err := build.CombinedOutput(); err != nil {
		fmt.Fprintf(os.Stderr, "build the program that stands in for OpenTofu: %v\n%s", err, out)
		return 1
	}
	return m.Run()
}

// Supervisor is the command that supervises runs: the server's binary where one was built, which takes less than one with
// race detection, else this test's own.
func Supervisor() ([]string, error) {
	if bin := os.Getenv("FREEHOLD_BIN"); bin != "" {
		return []string{filepath.Join(bin, "freehold"), "tofu-run"}, nil
	}
	self, err := os.Executable()
	return []string{self, "tofu-run"}, err
}
