package settings

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/internal/testkit/pathtest"
)

type pathConfig struct{ Data, Cert string }

// loadFrom loads one setting from a flag, the environment or a file.
func loadFrom(t *testing.T, source, name, value string) (c pathConfig, err error) {
	t.Helper()
	cmd := &cobra.Command{}
	PathFlag(cmd.Flags(), "config", "")
	PathFlag(cmd.Flags(), "cert", "")
	DataDirFlag(cmd.Flags(), "data", "", "")
	switch source {
	case "flag":
		err = cmd.Flags().Set(name, value)
	case "environment":
		t.Setenv("TEST_"+strings.ToUpper(name), value)
	case "file":
		pathtest.Must(t, os.WriteFile("config.yaml", []byte(name+": "+value), 0o600))
		err = cmd.Flags().Set("config", "config.yaml")
	}
	pathtest.Must(t, err)
	err = Load(cmd, "TEST_", &c)
	return c, err
}

func TestLoadResolvesPaths(t *testing.T) {
	root, err := filepath.EvalSymlinks(t.TempDir())
	pathtest.Must(t, err, os.Mkdir(root+"/real", 0o700), os.Symlink("real", root+"/link"))
	t.Chdir(root)
	for _, source := range []string{"flag", "environment", "file"} {
		for name, want := range map[string]pathConfig{"data": {Data: root + "/real/x"}, "cert": {Cert: root + "/link/x"}} {
			t.Run(source+"/"+name, func(t *testing.T) {
				if got, err := loadFrom(t, source, name, "link/x/"); err != nil || got != want {
					t.Errorf("got %+v, %v; want %+v", got, err, want)
				}
			})
		}
	}
}

func TestUnusablePathNamesSetting(t *testing.T) {
	t.Chdir(t.TempDir())
	pathtest.Must(t, os.Symlink("unmounted", "dangling"), os.Symlink("loop", "loop"), os.WriteFile("file", nil, 0o600))
	for _, value := range []string{"dangling", "dangling/x", "loop", "file", "file/x", "a\nb", "\xff", strings.Repeat("a/", MaxDataDir/2)} {
		if _, err := loadFrom(t, "flag", "data", value); err == nil || !strings.HasPrefix(err.Error(), "--data") {
			t.Errorf("--data %q: %v", value, err)
		}
	}
	if _, err := loadFrom(t, "file", "data", "1.10"); err == nil || !strings.Contains(err.Error(), `"data"`) {
		t.Errorf("a number in the file: %v", err)
	}
}
