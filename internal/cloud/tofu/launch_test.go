package tofu

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/go-plugin"
)

func TestSupervisorEnvironment(t *testing.T) {
	t.Setenv("FREEHOLD_ADMIN_PASSWORD", "hunter2")
	t.Setenv("TMPDIR", "/tmp")
	root, err := os.MkdirTemp("", "f")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(root) })
	f := Dir(filepath.Join(root, "u"))
	left := filepath.Join(f.sockets(), "plugin1")
	if err := os.MkdirAll(left, 0o700); err != nil {
		t.Fatal(err)
	}
	env, err := f.environment()
	if err != nil {
		t.Fatal(err)
	}
	if strings.Contains(strings.Join(env, " "), "hunter2") {
		t.Error("the environment contains the admin password")
	}
	if !slices.Contains(env, plugin.EnvUnixSocketDir+"="+f.sockets()) {
		t.Error("the socket directory is not set")
	}
	if _, err := os.Stat(left); !os.IsNotExist(err) {
		t.Errorf("stale socket was not removed: %v", err)
	}
	long := Dir(filepath.Join(root, strings.Repeat("x", 100)))
	if env, err := long.environment(); err != nil || slices.ContainsFunc(env, func(v string) bool { return strings.HasPrefix(v, plugin.EnvUnixSocketDir+"=/") }) {
		t.Errorf("directory too long for socket paths: %v", err)
	}
}
