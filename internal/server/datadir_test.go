package server_test

import (
	"bytes"
	"context"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/backup"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/wait"
)

const remedy = "freehold restore FILE --data NEW_DIR"

func check(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// stoppedServer returns a data directory and a backup of it.
func stoppedServer(t *testing.T) (dir server.DataDir, file string) {
	t.Helper()
	dir, file = server.DataDir(t.TempDir()), filepath.Join(t.TempDir(), "good.backup")
	s := startOn(t, dir)
	populate(t, s.Admin)
	s.Stop()
	_, err := server.Backup(t.Context(), server.Storage{Data: dir}, file, "", "test")
	check(t, err)
	return dir, file
}

// wantNoBackup requires that a backup of dir fails and leaves file unchanged.
func wantNoBackup(t *testing.T, dir server.DataDir, file string) {
	t.Helper()
	before, err := os.ReadFile(file)
	check(t, err)
	if _, err := server.Backup(t.Context(), server.Storage{Data: dir}, file, "", "test"); err == nil || !strings.Contains(err.Error(), remedy) {
		t.Errorf("Backup: %v", err)
	}
	if after, err := os.ReadFile(file); err != nil || !bytes.Equal(before, after) {
		t.Errorf("the good backup was overwritten: %v", err)
	}
}

func TestDamagedDirectoryIsRefused(t *testing.T) {
	good, file := stoppedServer(t)
	for name, damage := range map[string]func(db, key string) error{
		"database deleted":         func(db, _ string) error { return os.Remove(db) },
		"database and key deleted": func(db, key string) error { return errors.Join(os.Remove(db), os.Remove(key)) },
		"database emptied":         func(db, _ string) error { return os.Truncate(db, 0) },
		"database truncated":       func(db, _ string) error { return os.Truncate(db, 20_000) },
		"database overwritten":     func(db, _ string) error { return os.WriteFile(db, make([]byte, 8192), 0o600) },
		"database replaced by a new one": func(db, _ string) error {
			other := filepath.Join(t.TempDir(), "other.db")
			s, err := sqlite.Open(t.Context(), other, sqlite.Options{})
			check(t, err)
			return errors.Join(s.Close(), os.Rename(other, db))
		},
		"key deleted":  func(_, key string) error { return os.Remove(key) },
		"key replaced": func(_, key string) error { return os.WriteFile(key, bytes.Repeat([]byte("ab"), 32), 0o600) },
	} {
		t.Run(name, func(t *testing.T) {
			config := servertest.Config(t)
			dir := config.Data
			check(t, os.CopyFS(string(dir), os.DirFS(string(good))))
			// The revision file may be lost too, so detection must not depend on it.
			check(t, os.Remove(dir.Join("freehold.db.revision")), damage(dir.Join("freehold.db"), dir.Join("root.key")))
			for range 2 {
				err := server.Run(t.Context(), config, func(context.Context, *server.Server) error { return errors.New("it started") })
				if !strings.Contains(err.Error(), remedy) {
					t.Errorf("Run: %v", err)
				}
				wantNoBackup(t, dir, file)
				if _, err := server.ResetPassword(t.Context(), server.Storage{Data: dir}, "admin"); err == nil || !strings.Contains(err.Error(), remedy) {
					t.Errorf("ResetPassword: %v", err)
				}
			}
		})
	}
}

func TestCorruptionIsReported(t *testing.T) {
	dir, file := stoppedServer(t)
	// Zero the page that holds the claim of a config version, which nothing reads.
	db := dir.Join("freehold.db")
	content, err := os.ReadFile(db)
	check(t, err)
	for at := 0; at < len(content); at += 4096 {
		if page := content[at : at+4096]; bytes.Contains(page, []byte("benthos/sha256:")) {
			clear(page)
		}
	}
	check(t, os.WriteFile(db, content, 0o600))

	s := startOn(t, dir)
	get := func(path string) (int, string) {
		res := s.RawClient(t, s.Token).Do(http.MethodGet, path, nil)
		return res.Status, string(res.Body)
	}
	wait.Until(t, "the server is not ready", func() (string, bool) {
		code, body := get("/readyz")
		return body, code == http.StatusServiceUnavailable && strings.Contains(body, remedy) && !strings.Contains(body, string(dir))
	})
	if _, body := get("/api/v1/status"); !strings.Contains(body, `"degraded"`) || !strings.Contains(body, remedy) {
		t.Errorf("status: %s", body)
	}
	if _, body := get("/metrics"); !strings.Contains(body, `freehold_component_healthy{component="store"} 0`) {
		t.Error("the metrics do not show it")
	}
	wantNoBackup(t, dir, file)
	s.Stop()

	// Restore verifies the database itself, instead of relying on Backup.
	bad, m := filepath.Join(t.TempDir(), "bad.backup"), &backup.Manifest{}
	check(t, m.Add("freehold.db", db), m.Add("root.key", dir.Join("root.key")), m.Write(bad, ""))
	restored := server.DataDir(t.TempDir())
	if _, err := server.Restore(t.Context(), server.Storage{Data: restored}, bad, ""); err == nil || !strings.Contains(err.Error(), "try an earlier one") {
		t.Errorf("Restore: %v", err)
	}
	_, err = server.Restore(t.Context(), server.Storage{Data: restored}, file, "")
	check(t, err)
	if status, err := startOn(t, restored).Admin.Status(t.Context()); err != nil || status.Status != "ok" {
		t.Errorf("restored server: %+v, %v", status, err)
	}
}

func TestLostRootKeyIsReported(t *testing.T) {
	dir := server.DataDir(t.TempDir())
	s, key := startOn(t, dir), dir.Join("root.key")
	check(t, os.Rename(key, key+".copy"))
	wait.Until(t, "the status shows it", func() (any, bool) {
		status, err := s.Admin.Status(t.Context())
		check(t, err)
		for _, c := range status.Components {
			if c.Name == "root-key" {
				return c, status.Status == "degraded" && strings.Contains(c.Message, "before you restart")
			}
		}
		return status, false
	})
	check(t, os.Rename(key+".copy", key))
	wait.Until(t, "the server recovers", func() (any, bool) {
		status, err := s.Admin.Status(t.Context())
		return status, err == nil && status.Status == "ok"
	})
}

func TestFirstStartInPreparedDirectory(t *testing.T) {
	dir, runs, key := server.DataDir(t.TempDir()), t.TempDir(), filepath.Join(t.TempDir(), "key")
	check(t, os.Mkdir(filepath.Join(runs, "lost+found"), 0o700), os.Symlink(runs, dir.Join("tofu")), os.Symlink(key, dir.Join("root.key")))
	for range 2 {
		startOn(t, dir).Stop()
		if _, err := os.Stat(key); err != nil {
			t.Errorf("the key is not at the link's target: %v", err)
		}
	}
}
