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
	for _, name := range []string{"FREEHOLD_ADMIN_PASSWORD", "FREEHOLD_ROOT_KEY", "FREEHOLD_DATABASE_URL", "FREEHOLD_OIDC_CLIENT_SECRET"} {
		t.Setenv(name, "hunter2")
	}
	f := Dir(t.TempDir())
	left := filepath.Join(f.sockets(), "plugin1")
	if err := os.MkdirAll(left, 0o700); err != nil {
		t.Fatal(err)
	}
	env, err := f.environment()
	if err != nil {
		t.Fatal(err)
	}
	if strings.Contains(strings.Join(env, " "), "hunter2") {
		t.Error("the environment contains a login secret")
	}
	if !slices.Contains(env, plugin.EnvUnixSocketDir+"="+socketDir) {
		t.Error("the socket directory is not set")
	}
	if _, err := os.Stat(left); !os.IsNotExist(err) {
		t.Errorf("stale socket was not removed: %v", err)
	}
}
