//go:build integration

package talos_test

import (
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
)

// mirror is the directory that tofu installs the provider from.
var mirror string

// mirrorProvider installs the provider binary in the mirror, building it if necessary.
var mirrorProvider = sync.OnceValue(func() error {
	const version = "0.9.99"
	executable := filepath.Join(mirror, "registry.opentofu.org", "siderolabs", "talos", version, runtime.GOOS+"_"+runtime.GOARCH, "terraform-provider-talos_v"+version)
	return proctest.Install("terraform-provider-talos", executable)
})

// TestMain disables the plugin libraries' request logging.
func TestMain(m *testing.M) {
	for _, name := range []string{"TF_LOG", "TF_LOG_SDK", "TF_LOG_SDK_PROTO", "TF_LOG_SDK_FRAMEWORK", "TF_LOG_PROVIDER"} {
		if err := os.Setenv(name, "off"); err != nil {
			panic(err)
		}
	}
	dir, err := os.MkdirTemp("", "freehold-provider-")
	if err != nil {
		panic(err)
	}
	mirror = dir
	code := m.Run()
	_ = os.RemoveAll(dir)
	os.Exit(code)
}
