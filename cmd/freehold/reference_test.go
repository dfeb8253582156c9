package main

//go:generate go test . -run TestCLIReferenceIsCurrent -update

import (
	"flag"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/cli"
	"freehold.dev/freehold/internal/server/sandbox"
	"freehold.dev/freehold/internal/testkit"
)

var update = flag.Bool("update", false, "regenerate docs/reference/cli.md")

func TestCLIReferenceIsCurrent(t *testing.T) {
	const path = "../../docs/reference/cli.md"
	got := strings.ReplaceAll(cli.Reference(rootCommand()), sandbox.DefaultDataDir(), "~/.local/share/freehold-dev")
	if testkit.GoldenDiff(t, path, got, *update) != "" {
		t.Error("docs/reference/cli.md is out of date; run make generate")
	}
}
