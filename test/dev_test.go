package test

import (
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
)

// sandbox is a "freehold dev" process with its own HOME.
type sandbox struct {
	*proctest.Process
	home string
}

func startSandbox(t *testing.T, home string) *sandbox {
	t.Helper()
	s := &sandbox{home: home}
	env := append(s.env(), "FREEHOLD_DATABASE_URL=postgres://127.0.0.1:1/production") // must be ignored
	s.Process = start(t, env, "freehold", "dev", "--data", filepath.Join(home, "data"), "--listen", "127.0.0.1:0",
		"--machines", "3", "--machine-timing", "fast", "--apply-debounce", "100ms")
	return s
}

func (s *sandbox) env() []string {
	return []string{"HOME=" + s.home, "XDG_CONFIG_HOME=", "FREEHOLD_SERVER=", "FREEHOLD_TOKEN=", "FREEHOLD_CONTEXT="}
}

// cli runs a client command against the sandbox and requires it to succeed.
func (s *sandbox) cli(t *testing.T, args ...string) string {
	t.Helper()
	cmd := proctest.Command(t, "freehold", args...)
	cmd.Env = append(cmd.Env, s.env()...)
	return proctest.Run(t, cmd)
}
