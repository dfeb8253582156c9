// Package test contains end-to-end tests of the built binaries.
package test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/cloud/tofu"
)

// bin is the directory of the binaries under test. They are built if FREEHOLD_BIN is not set.
var bin string

func TestMain(m *testing.M) {
	code, err := setUpAndRun(m)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	os.Exit(code)
}

func setUpAndRun(m *testing.M) (int, error) {
	// Servers run with their own HOME, where they would not find the cached OpenTofu.
	binary, err := tofu.Find(context.Background(), os.Getenv("FREEHOLD_TOFU"))
	if err != nil {
		return 1, err
	}
	if err := os.Setenv("FREEHOLD_TOFU", binary.Path); err != nil {
		return 1, err
	}
	// Several servers run in parallel.
	if err := os.Setenv("FREEHOLD_NATS_LISTEN", "127.0.0.1:0"); err != nil {
		return 1, err
	}
	if bin = os.Getenv("FREEHOLD_BIN"); bin != "" {
		return m.Run(), nil
	}
	dir, err := os.MkdirTemp("", "freehold-bin-")
	if err != nil {
		return 1, err
	}
	defer os.RemoveAll(dir)
	bin = dir
	for _, name := range []string{"freehold", "freehold-agent", "talosim", "terraform-provider-talos"} {
		build := exec.Command("go", "build", "-o", filepath.Join(dir, name), "../cmd/"+name)
		if out, err := build.CombinedOutput(); err != nil {
			return 1, fmt.Errorf("build %s: %w\n%s", name, err, out)
		}
	}
	return m.Run(), nil
}
