package proctest

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// binVariable names the directory of the binaries under test.
const binVariable = "FREEHOLD_BIN"

// Tool returns the path of a prerequisite that tools/need.sh provides, such as "kubectl" or
// "debian-guest". It ends the test if tools/test.sh has not exported the path.
func Tool(t testing.TB, name string) string {
	t.Helper()
	variable := "FREEHOLD_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
	path := os.Getenv(variable)
	if path == "" {
		t.Fatalf("%s is not set: use make, or set it to $(tools/need.sh %s)", variable, name)
	}
	return path
}

// BinDir returns the directory of the binaries under test.
func BinDir(t testing.TB) string {
	t.Helper()
	dir := os.Getenv(binVariable)
	if dir == "" {
		t.Fatalf("%s is not set: use make, or run make build and set it to $PWD/bin", binVariable)
	}
	return dir
}

// Binary returns the path of a binary under test, such as "metald".
func Binary(t testing.TB, name string) string {
	t.Helper()
	return filepath.Join(BinDir(t), name)
}

// BinaryOrSelf is like [Binary], but returns the test binary if the tests run without make. Its
// TestMain must then act as the named binary.
func BinaryOrSelf(name string) (string, error) {
	dir := os.Getenv(binVariable)
	if dir == "" {
		return os.Executable()
	}
	return filepath.Join(dir, name), nil
}

// Command returns a command for a binary under test. Its Env is a copy of the test's environment,
// to which the caller can append.
func Command(t testing.TB, name string, args ...string) *exec.Cmd {
	t.Helper()
	// The test's context would kill the process before cleanup functions could use it.
	cmd := exec.CommandContext(context.Background(), Binary(t, name), args...)
	cmd.Env = os.Environ()
	return cmd
}

// Run runs a command that must succeed, and returns its standard output and standard error.
func Run(t testing.TB, cmd *exec.Cmd) string {
	t.Helper()
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", cmd, err, out)
	}
	return string(out)
}

// Install writes a binary under test to path. It copies the one that make has built, or builds one
// if the tests run without make.
func Install(name, path string) error {
	dir := os.Getenv(binVariable)
	argv := []string{"install", "-D", filepath.Join(dir, name), path}
	if dir == "" {
		argv = []string{"go", "build", "-ldflags=-s -w", "-o", path, "freehold.dev/freehold/cmd/" + name}
	}
	if out, err := exec.CommandContext(context.Background(), argv[0], argv[1:]...).CombinedOutput(); err != nil {
		return fmt.Errorf("install %s: %w\n%s", name, err, out)
	}
	return nil
}

// RunTests runs the tests for a TestMain. If they run without make, it first builds the named
// binaries for [Binary]. It returns an error only if it could not run the tests; their result
// becomes the exit code when TestMain returns.
func RunTests(m *testing.M, binaries ...string) error {
	if os.Getenv(binVariable) == "" {
		dir, err := os.MkdirTemp("", "freehold-bin-")
		if err != nil {
			return fmt.Errorf("create a directory for the binaries: %w", err)
		}
		defer os.RemoveAll(dir)
		for _, name := range binaries {
			if err := Install(name, filepath.Join(dir, name)); err != nil {
				return err
			}
		}
		if err := os.Setenv(binVariable, dir); err != nil {
			return fmt.Errorf("set %s: %w", binVariable, err)
		}
	}
	m.Run()
	return nil
}
