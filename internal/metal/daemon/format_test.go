package daemon

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/metal/preflight"
)

// tree maps paths to contents. A path that ends in a slash is a directory.
type tree map[string]string

// create writes the tree to a new base directory.
func (files tree) create(t *testing.T) string {
	t.Helper()
	base := t.TempDir()
	if err := errors.Join(os.Chmod(base, 0o711), os.Chmod(filepath.Dir(base), 0o711)); err != nil {
		t.Fatal(err)
	}
	for path, content := range files {
		dir, name := filepath.Split(path)
		err := os.MkdirAll(filepath.Join(base, dir), 0o700)
		if err == nil && name != "" {
			err = os.WriteFile(filepath.Join(base, path), []byte(content), 0o640)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	return base
}

// describeFiles returns the mode, modification time and content of everything in base.
func describeFiles(t *testing.T, base string) map[string]string {
	t.Helper()
	files := map[string]string{}
	err := filepath.Walk(base, func(path string, info fs.FileInfo, err error) error {
		if err != nil {
			return err
		}
		content, _ := os.ReadFile(path) // empty for a directory
		files[path] = fmt.Sprintf("%s %s %q", info.Mode(), info.ModTime(), content)
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

func configAt(base string) Config {
	return Config{
		BaseDir: base, Data: base, Listen: ":9000", CoordinationListen: ":9001", StreamListen: ":9002",
		MeshPort: 51820, MaxVMs: 1, VMUIDBase: 200000, LogLevel: "info",
	}
}

func TestOtherFormatsAreRefused(t *testing.T) {
	ctx := t.Context()
	commands := map[string]func(Config) error{
		"check": func(cfg Config) error {
			if result := checkBaseDir(cfg); result.Status == preflight.Fail {
				return errors.New(result.Detail)
			}
			return nil
		},
		"join": func(cfg Config) error {
			_, err := Join(ctx, JoinConfig{Config: cfg, Server: "http://127.0.0.1:1", Token: "token", Force: true})
			return err
		},
		"vm": func(cfg Config) error {
			_, err := ReadVMs(ctx, cfg.BaseDir, "")
			return err
		},
		"open the store": func(cfg Config) error {
			_, err := openStore(ctx, cfg.BaseDir, nil)
			return err
		},
	}
	if requireRoot() == nil {
		commands["dev"] = func(cfg Config) error { return cfg.PrepareDev() }
		commands["serve"] = func(cfg Config) error {
			return Run(ctx, cfg, func(_, _ net.Addr) error { return errors.New("started") })
		}
	}

	const older = "has format version 1, but this metald supports only version 3 and has changed nothing; keep using"
	const newer = "has format version 4, but this metald supports only version 3 and has changed nothing; upgrade"
	for name, c := range map[string]struct {
		files tree
		want  string
	}{
		"older":                 {tree{"metald.db": "data", "vms/": ""}, older},
		"older, lost database":  {tree{"metald.db.revision": "7"}, older},
		"older, only VMs":       {tree{"vms/a/lock": ""}, older},
		"older, only snapshots": {tree{"snapshots/a/rootfs.zst": ""}, older},
		"older, only images":    {tree{"images/a/image.json": "{}"}, older},
		"older, only joined":    {tree{"region/membership.json": "{}"}, older},
		"newer":                 {tree{"format": "4\n", "metald.db": "data", "region/membership.json": "[]"}, newer},
		"newer, no state":       {tree{"format": "4\n"}, newer},
		"empty format file":     {tree{"format": "", "metald.db": "data"}, "instead of a version number"},
		"version zero":          {tree{"format": "0\n", "metald.db": "data"}, "instead of a version number"},
	} {
		t.Run(name, func(t *testing.T) {
			base := c.files.create(t)
			cfg := configAt(base)
			before := describeFiles(t, base)
			for command, run := range commands {
				if err := run(cfg); err == nil || !strings.Contains(err.Error(), c.want) {
					t.Errorf("%s: got %v, want an error with %q", command, err, c.want)
				}
				if after := describeFiles(t, base); !maps.Equal(before, after) {
					t.Fatalf("%s changed the directory from\n%v\nto\n%v", command, before, after)
				}
			}
		})
	}
}

func TestDirectoryWithoutStateIsInitialized(t *testing.T) {
	for name, files := range map[string]tree{
		"empty":        {},
		"mount points": {"lost+found/": "", "vms/lost+found/": "", "images/lost+found/": "", "snapshots/": ""},
		"credentials":  {"mesh.key": "key", "pki/ca.crt": "certificate"},
		"other files":  {"metald.yaml": "", "images/debian/disk.qcow2": ""},

		"crash while writing the format file": {".format123": ""},
		"crash before creating the database":  {"format": "3\n"},
		"crash while creating the database":   {"format": "3\n", "metald.db": ""},
	} {
		t.Run(name, func(t *testing.T) {
			base := files.create(t)
			for range 2 {
				s, err := openStore(t.Context(), base, nil)
				if err != nil {
					t.Fatal(err)
				}
				if err := s.Close(); err != nil {
					t.Fatal(err)
				}
			}
			if version, err := os.ReadFile(filepath.Join(base, "format")); string(version) != "3\n" {
				t.Errorf("format = %q, %v; want 3", version, err)
			}
		})
	}
}

func TestJoinRecordsFormatBeforeContactingServer(t *testing.T) {
	base := tree{}.create(t)
	_, joinErr := Join(t.Context(), JoinConfig{Config: configAt(base), Server: "http://127.0.0.1:1", Token: "token"})
	if version, err := os.ReadFile(filepath.Join(base, "format")); string(version) != "3\n" {
		t.Errorf("format = %q, %v; want 3 (Join returned %v)", version, err, joinErr)
	}
}
