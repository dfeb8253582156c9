package daemon

import (
	"os"
	"path/filepath"
	"testing"
)

func TestDirectoriesFromStrictUmaskAreRepaired(t *testing.T) {
	cfg := Config{BaseDir: t.TempDir()}
	images := filepath.Join(cfg.BaseDir, "images")
	if err := os.Mkdir(images, 0o710); err != nil {
		t.Fatal(err)
	}
	_ = cfg.ensureBaseDir() // The parents of a temporary directory may be private.
	if info, err := os.Stat(images); err != nil || info.Mode().Perm() != 0o711 {
		t.Errorf("images = %v, %v; want mode 0711", info, err)
	}
}
