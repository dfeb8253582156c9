//go:build integration && soak

//soak:part cross-builds

package test

import (
	"os"
	"os/exec"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
)

func TestClientBuildsForOtherSystems(t *testing.T) {
	for system, arch := range map[string]string{"darwin": "arm64", "windows": "amd64"} {
		t.Run(system, func(t *testing.T) {
			cmd := exec.CommandContext(t.Context(), "go", "build", "../cmd/freehold", "../client/...")
			cmd.Env = append(os.Environ(), "CGO_ENABLED=0", "GOOS="+system, "GOARCH="+arch)
			proctest.Run(t, cmd)
		})
	}
}
