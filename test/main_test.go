// Package test contains end-to-end tests of the built binaries.
package test

import (
	"context"
	"fmt"
	"os"
	"testing"

	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/testkit/proctest"
)

func TestMain(m *testing.M) {
	if err := setUpAndRun(m); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func setUpAndRun(m *testing.M) error {
	// Servers run with their own HOME, where they would not find the cached OpenTofu.
	binary, err := tofu.Find(context.Background(), os.Getenv("FREEHOLD_TOFU"))
	if err != nil {
		return err
	}
	if err := os.Setenv("FREEHOLD_TOFU", binary.Path); err != nil {
		return err
	}
	// Several servers run in parallel.
	if err := os.Setenv("FREEHOLD_NATS_LISTEN", "127.0.0.1:0"); err != nil {
		return err
	}
	return proctest.RunTests(m, "freehold", "freehold-agent", "talosim", "terraform-provider-talos")
}
