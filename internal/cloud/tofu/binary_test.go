package tofu

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

// installFake writes a script that reports the given OpenTofu version.
func installFake(t *testing.T, path, release string) {
	t.Helper()
	script := "#!/bin/sh\necho '{\"terraform_version\":\"" + release + "\"}'\n"
	if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(script), 0o700)); err != nil {
		t.Fatal(err)
	}
}

func TestFindPrefersASupportedInstalledVersion(t *testing.T) {
	installed := filepath.Join(t.TempDir(), "tofu")
	t.Setenv("PATH", filepath.Dir(installed))
	t.Setenv("XDG_CACHE_HOME", t.TempDir())
	installFake(t, CachedPath(), Version)
	for release, supported := range map[string]bool{"1.8.11": false, "unknown": false, "1.9.0": true, "1.11.5": true, "1.13.0-dev": true} {
		installFake(t, installed, release)
		if b, err := Find(t.Context(), ""); err != nil || (b.Path == installed) != supported {
			t.Errorf("%s on PATH: got %+v, %v", release, b, err)
		}
		if _, err := Find(t.Context(), installed); errors.Is(err, ErrNoTofu) == supported {
			t.Errorf("%s as an explicit path: got error %v", release, err)
		}
	}
}
