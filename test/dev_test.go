package test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// sandbox is a "freehold dev" process with its own HOME.
type sandbox struct {
	*process
	home string
}

func startSandbox(t *testing.T, home string) *sandbox {
	t.Helper()
	s := &sandbox{home: home}
	env := append(s.env(), "FREEHOLD_DATABASE_URL=postgres://127.0.0.1:1/production") // must be ignored
	s.process = start(t, env, "freehold", "dev", "--data", filepath.Join(home, "data"), "--listen", "127.0.0.1:0",
		"--machines", "3", "--machine-timing", "fast", "--apply-debounce", "100ms")
	return s
}

func (s *sandbox) env() []string {
	return []string{"HOME=" + s.home, "XDG_CONFIG_HOME=", "FREEHOLD_SERVER=", "FREEHOLD_TOKEN=", "FREEHOLD_CONTEXT="}
}

// cli runs a client command against the sandbox and requires it to succeed.
func (s *sandbox) cli(t *testing.T, args ...string) string {
	t.Helper()
	cmd := exec.Command(filepath.Join(bin, "freehold"), args...)
	cmd.Env = append(os.Environ(), s.env()...)
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("freehold %s: %v\n%s", strings.Join(args, " "), err, out)
	}
	return string(out)
}
