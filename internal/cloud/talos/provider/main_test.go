//go:build integration

package provider_test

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

// mirror is a folder that tofu installs the built provider from.
var mirror string

// mirrorProvider puts the provider that was built into the mirror; without one it is built there.
var mirrorProvider = sync.OnceValue(func() error {
	const version = "0.9.99"
	program := filepath.Join(mirror, "registry.opentofu.org", "siderolabs", "talos", version, runtime.GOOS+"_"+runtime.GOARCH, "terraform-provider-talos_v"+version)
	if bin := os.Getenv("FREEHOLD_BIN"); bin != "" {
		built, err := os.ReadFile(filepath.Join(bin, "terraform-provider-talos"))
		if err != nil {
			return err
		}
		return errors.Join(os.MkdirAll(filepath.Dir(program), 0o700), os.WriteFile(program, built, 0o700))
	}
	out, err := exec.Command("go", "build", "-o", program, "freehold.dev/freehold/cmd/terraform-provider-talos").CombinedOutput()
	if err != nil {
		return fmt.Errorf("build the provider: %w\n%s", err, out)
	}
	return nil
})

// TestMain silences the plugin libraries, which log every request of a provider that is served from the test itself.
func TestMain(m *testing.M) {
	for _, name := range []string{"TF_LOG", "TF_LOG_SDK", "TF_LOG_SDK_PROTO", "TF_LOG_SDK_FRAMEWORK", "TF_LOG_PROVIDER"} {
		if err := os.Setenv(name, "off"); err != nil {
			panic(err)
		}
	}
	folder, err := os.MkdirTemp("", "freehold-provider-")
	if err != nil {
		panic(err)
	}
	mirror = folder
	code := m.Run()
	_ = os.RemoveAll(folder)
	os.Exit(code)
}
