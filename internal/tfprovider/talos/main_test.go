//go:build integration

package talos_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"sync"
	"testing"
)

// mirror is the directory that tofu installs the provider from.
var mirror string

// mirrorProvider installs the provider binary in the mirror, building it if necessary.
var mirrorProvider = sync.OnceValue(func() error {
	const version = "0.9.99"
	executable := filepath.Join(mirror, "registry.opentofu.org", "siderolabs", "talos", version, runtime.GOOS+"_"+runtime.GOARCH, "terraform-provider-talos_v"+version)
	if bin := os.Getenv("FREEHOLD_BIN"); bin != "" {
		built, err := os.ReadFile(filepath.Join(bin, "terraform-provider-talos"))
		if err != nil {
			return err
		}
		return errors.Join(os.MkdirAll(filepath.Dir(executable), 0o700), os.WriteFile(executable, built, 0o700))
	}
	out, err := exec.Command("go", "build", "-o", executable, "freehold.dev/freehold/cmd/terraform-provider-talos").CombinedOutput()
	if err != nil {
		return fmt.Errorf("build the provider: %w\n%s", err, out)
	}
	return nil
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
