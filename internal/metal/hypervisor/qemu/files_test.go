package qemu

import (
	"os"
	"path/filepath"
	"testing"
)

// A copy truncated by a power loss is replaced. A complete one keeps the guest's changes.
func TestEnsureCopy(t *testing.T) {
	dir := t.TempDir()
	template, path := filepath.Join(dir, "template"), filepath.Join(dir, "vars")
	for name, c := range map[string]struct{ was, want string }{
		"none": {"", "factory"}, "half": {"fac", "factory"}, "whole": {"changed", "changed"},
	} {
		t.Run(name, func(t *testing.T) {
			if err := os.WriteFile(template, []byte("factory"), 0o600); err != nil {
				t.Fatal(err)
			}
			_ = os.Remove(path)
			if name != "none" {
				if err := os.WriteFile(path, []byte(c.was), 0o600); err != nil {
					t.Fatal(err)
				}
			}
			if err := ensureCopy(path, template, os.Getuid(), os.Getgid()); err != nil {
				t.Fatal(err)
			}
			if got, err := os.ReadFile(path); err != nil || string(got) != c.want {
				t.Errorf("%q, %v; want %q", got, err, c.want)
			}
		})
	}
}
