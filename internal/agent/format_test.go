package agent

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
)

// configWithFiles returns a Config whose data directory contains the given files.
func configWithFiles(t *testing.T, files map[string]string) Config {
	t.Helper()
	c := Config{Data: t.TempDir(), Engines: map[hubv1.Engine]engine.Engine{}}
	source := fstest.MapFS{}
	for name, content := range files {
		source[name] = &fstest.MapFile{Data: []byte(content)}
	}
	if err := errors.Join(os.CopyFS(c.Data, source), c.prepare()); err != nil {
		t.Fatal(err)
	}
	return c
}

func readFiles(t *testing.T, dir string) map[string]string {
	t.Helper()
	files := map[string]string{}
	err := fs.WalkDir(os.DirFS(dir), ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		content, err := os.ReadFile(filepath.Join(dir, name))
		files[name] = string(content)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

func TestOtherFormatIsRefusedAndUntouched(t *testing.T) {
	for name, tc := range map[string]struct {
		files map[string]string
		want  string
	}{
		"older":                  {map[string]string{"agent.db": "state"}, "keep using the freehold-agent that wrote it"},
		"older without database": {map[string]string{"runs/a/exit.json": "{}"}, "keep using the freehold-agent that wrote it"},
		"newer":                  {map[string]string{"agent.db": "state", "format": fmt.Sprintln(dataFormat.Version + 1)}, "upgrade freehold-agent"},
		"damaged":                {map[string]string{"agent.db": "state", "format": ""}, "instead of a version number"},
	} {
		t.Run(name, func(t *testing.T) {
			c := configWithFiles(t, tc.files)
			errs := map[string]error{"Run": Run(t.Context(), c)}
			_, errs["Enroll"] = Enroll(t.Context(), c, Enrollment{})
			_, errs["ReadStatus"] = ReadStatus(t.Context(), c.Data)
			_, errs["StopStreams"] = StopStreams(t.Context(), c)
			for call, err := range errs {
				if err == nil || !strings.Contains(err.Error(), tc.want) {
					t.Errorf("%s: error = %v, want one with %q", call, err, tc.want)
				}
			}
			if got := readFiles(t, c.Data); !maps.Equal(got, tc.files) {
				t.Errorf("files = %.40q, want %q", got, tc.files)
			}
		})
	}
}

func TestNewDirectoryIsInitialized(t *testing.T) {
	for name, files := range map[string]map[string]string{
		"empty":                          {},
		"mount point":                    {"runs/lost+found/1": ""},
		"provisioned with secrets":       {"secrets/db": "password"},
		"crash while writing the format": {".format123": ""},
		"crash before the database":      {"format": fmt.Sprintln(dataFormat.Version)},
	} {
		t.Run(name, func(t *testing.T) {
			c := configWithFiles(t, files)
			for range 2 {
				if err := Run(t.Context(), c); !errors.Is(err, ErrNotEnrolled) {
					t.Fatalf("Run = %v, want ErrNotEnrolled", err)
				}
			}
		})
	}
}
