package server_test

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"zombiezen.com/go/sqlite"
	"zombiezen.com/go/sqlite/sqlitex"

	"freehold.dev/freehold/internal/backup"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/sandbox"
	"freehold.dev/freehold/internal/server/servertest"
)

// describeFiles returns the mode, modification time and digest of dir and everything in it.
func describeFiles(t *testing.T, dir server.DataDir) map[string]string {
	t.Helper()
	files := map[string]string{}
	check(t, filepath.Walk(string(dir), func(path string, info fs.FileInfo, err error) error {
		check(t, err)
		var content []byte
		if !info.IsDir() {
			content, err = os.ReadFile(path)
		}
		files[path] = fmt.Sprintf("%s %s %x", info.Mode(), info.ModTime(), sha256.Sum256(content))
		return err
	}))
	return files
}

// dirsOfVersion returns data directories of a schema version, keyed by how their writer ended.
func dirsOfVersion(t *testing.T, version int) map[string]server.DataDir {
	t.Helper()
	live := server.DataDir(t.TempDir())
	copyLive := func() server.DataDir {
		dir := t.TempDir()
		check(t, os.CopyFS(dir, os.DirFS(string(live))))
		return server.DataDir(dir)
	}
	conn, err := sqlite.OpenConn(live.Join("freehold.db"))
	check(t, err)
	create := fmt.Sprintf("CREATE TABLE t (a); PRAGMA application_id = 0x46524844; PRAGMA user_version = %d;", version)
	check(t, sqlitex.ExecScript(conn, create))
	dirs := map[string]server.DataDir{"killed before the first checkpoint": copyLive()}

	check(t, sqlitex.ExecuteTransient(conn, "PRAGMA wal_checkpoint", nil))
	torn := copyLive()
	check(t, os.Truncate(torn.Join("freehold.db"), 4096))
	dirs["killed during a checkpoint"] = torn

	check(t, sqlitex.ExecScript(conn, "INSERT INTO t VALUES (1);"))
	dirs["killed after a checkpoint"] = copyLive()

	check(t, conn.Close())
	dirs["stopped"] = live
	return dirs
}

// openWithEachCommand returns the errors of the commands that open an installation on either backend.
func openWithEachCommand(t *testing.T, config server.Config) map[string]error {
	st := server.Storage{Data: config.Data, DatabaseURL: config.DatabaseURL, RootKey: config.RootKey}
	errs := map[string]error{}
	errs["server"] = server.Run(t.Context(), config, func(context.Context, *server.Server) error { return errors.New("it started") })
	_, errs["backup"] = server.Backup(t.Context(), st, st.Data.Join("backup"), "", "test")
	_, errs["reset-password"] = server.ResetPassword(t.Context(), st, "admin")
	return errs
}

func TestUnsupportedDirectoryIsLeftUntouched(t *testing.T) {
	for version, advice := range map[int]string{sqlstore.SchemaVersion - 1: "start over", sqlstore.SchemaVersion + 1: "upgrade Freehold"} {
		for state, dir := range dirsOfVersion(t, version) {
			t.Run(fmt.Sprintf("version %d %s", version, state), func(t *testing.T) {
				before := describeFiles(t, dir)
				config := servertest.Config(t)
				config.Data = dir
				errs := openWithEachCommand(t, config)
				errs["dev"] = sandbox.Run(t.Context(), sandbox.Config{Server: config, Machines: 1, MachineTiming: "fast"}, io.Discard)
				config.DatabaseURL = "postgres://127.0.0.1:1/unreachable"
				config.RootKey = strings.Repeat("ab", 32)
				errs["server with PostgreSQL"] = server.Run(t.Context(), config, nil)
				for command, err := range errs {
					for _, want := range []string{string(dir), fmt.Sprint("found schema version ", version), advice} {
						if !errors.Is(err, store.ErrVersion) || !strings.Contains(err.Error(), want) {
							t.Errorf("%s: got %v, want ErrVersion with %q", command, err, want)
						}
					}
				}
				if diff := cmp.Diff(before, describeFiles(t, dir)); diff != "" {
					t.Errorf("the directory changed:\n%s", diff)
				}
			})
		}
	}
}

func TestUnsupportedReplicaDirectoryIsLeftUntouched(t *testing.T) {
	config := servertest.Config(t)
	config.Data = server.DataDir(t.TempDir())
	config.DatabaseURL = "postgres://127.0.0.1:1/unreachable"
	config.RootKey = strings.Repeat("ab", 32)
	if err := os.WriteFile(config.Data.Join("replica"), []byte("a\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	before := describeFiles(t, config.Data)
	errs := openWithEachCommand(t, config)
	errs["dev"] = sandbox.Run(t.Context(), sandbox.Config{Server: config, Machines: 1, MachineTiming: "fast"}, io.Discard)
	for command, err := range errs {
		if err == nil || !strings.Contains(err.Error(), "has format version 1") {
			t.Errorf("%s: got %v, want a refusal of the format", command, err)
		}
	}
	if diff := cmp.Diff(before, describeFiles(t, config.Data)); diff != "" {
		t.Errorf("the directory changed:\n%s", diff)
	}
}

func TestUnsupportedBackupLeavesTargetUntouched(t *testing.T) {
	files, err := filepath.Glob("testdata/unsupported/*.backup")
	if err != nil || len(files) == 0 {
		t.Fatal("no fixtures:", err)
	}
	empty := server.DataDir(t.TempDir())
	before := describeFiles(t, empty)
	for _, file := range files {
		for _, target := range []server.DataDir{empty, server.DataDir(empty.Join("missing"))} {
			if _, err := server.Restore(t.Context(), server.Storage{Data: target}, file, ""); !errors.Is(err, backup.ErrVersion) {
				t.Errorf("restore %s into %s: got %v, want ErrVersion", file, target, err)
			}
		}
	}
	if diff := cmp.Diff(before, describeFiles(t, empty)); diff != "" {
		t.Errorf("the target changed:\n%s", diff)
	}
}
