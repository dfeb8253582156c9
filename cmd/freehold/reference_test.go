package main

//go:generate go test . -run TestCLIReferenceIsCurrent -update

import (
	"flag"
	"os"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/cli"
	"freehold.dev/freehold/internal/server/sandbox"
)

var update = flag.Bool("update", false, "regenerate docs/reference/cli.md")

func TestCLIReferenceIsCurrent(t *testing.T) {
	const path = "../../docs/reference/cli.md"
	got := strings.ReplaceAll(cli.Reference(rootCommand()), sandbox.DefaultDataDir(), "~/.local/share/freehold-dev")
	if *update {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if string(want) != got {
		t.Error("docs/reference/cli.md is out of date; run make generate")
	}
}
