package secrets_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/agent/secrets"
)

func write(t *testing.T, dir, name, value string, mode os.FileMode) {
	t.Helper()
	path := filepath.Join(dir, name)
	if err := os.WriteFile(path, []byte(value), mode); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(path, mode); err != nil {
		t.Fatal(err)
	}
}

func TestFileOverridesEnvironment(t *testing.T) {
	s := secrets.Store{Dir: t.TempDir(), Environment: func(name string) (string, bool) {
		return "from the environment", name == "FREEHOLD_SECRET_DB_PASS_WORD"
	}}
	if got, err := s.Get("db.pass-word"); err != nil || got != "from the environment" {
		t.Errorf("%q %v", got, err)
	}
	write(t, s.Dir, "db.pass-word", "from the file\n", 0o600)
	if got, err := s.Get("db.pass-word"); err != nil || got != "from the file" {
		t.Errorf("%q %v", got, err)
	}
}

func TestFileModes(t *testing.T) {
	s := secrets.Store{Dir: t.TempDir()}
	for mode, accepted := range map[os.FileMode]bool{
		0o400: true, 0o440: true, 0o600: true, 0o640: true, 0o750: true,
		0o444: false, 0o604: false, 0o644: false, 0o660: false, 0o602: false,
	} {
		name := fmt.Sprintf("%04o", mode)
		write(t, s.Dir, name, "x", mode)
		got, err := s.Get(name)
		if accepted && got != "x" || !accepted && (got != "" || err == nil || !strings.Contains(err.Error(), "has mode "+name)) {
			t.Errorf("mode %s: %q, %v", name, got, err)
		}
	}
}

// Kubernetes rotates the secrets of a volume by replacing the link ..data.
func TestSymbolicLinks(t *testing.T) {
	s := secrets.Store{Dir: t.TempDir()}
	if err := os.Symlink("..data/db", filepath.Join(s.Dir, "db")); err != nil {
		t.Fatal(err)
	}
	for _, value := range []string{"old", "new"} {
		version, link := t.TempDir(), filepath.Join(s.Dir, "..data_tmp")
		write(t, version, "db", value, 0o440)
		if err := errors.Join(os.Symlink(version, link), os.Rename(link, filepath.Join(s.Dir, "..data"))); err != nil {
			t.Fatal(err)
		}
		if got, err := s.Get("db"); got != value {
			t.Errorf("Get = %q, %v; want %q", got, err, value)
		}
	}
}

func TestGetErrors(t *testing.T) {
	s := secrets.Store{Dir: t.TempDir()}
	write(t, s.Dir, "large", strings.Repeat("x", secrets.MaxSize+1), 0o600)
	if err := os.Mkdir(filepath.Join(s.Dir, "directory"), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Mkfifo(filepath.Join(s.Dir, "pipe"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"missing", "large", "pipe", "directory", "../secrets_test.go", "", "a/b"} {
		if got, err := s.Get(name); err == nil {
			t.Errorf("%q: %q", name, got)
		}
	}
}
