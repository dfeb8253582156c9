package testkit

import (
	"os"
	"testing"

	"github.com/aymanbagabas/go-udiff"
)

// GoldenDiff returns a unified diff from the file at path to got, or "" if they are equal. If update
// is set, it first writes got to the file.
func GoldenDiff(t testing.TB, path, got string, update bool) string {
	t.Helper()
	if update {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return udiff.Unified(path, "got", string(want), got)
}
