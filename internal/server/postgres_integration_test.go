//go:build integration

package server_test

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/backup"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/apply/applytest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func newRootKey() string {
	key := make([]byte, 32)
	_, _ = rand.Read(key)
	return base64.StdEncoding.EncodeToString(key)
}

// configOn returns a configuration for st, with a new data directory unless st has one.
func configOn(t *testing.T, st server.Storage) server.Config {
	config := servertest.Config(t)
	config.DatabaseURL, config.RootKey, config.RootKeyFile = st.DatabaseURL, st.RootKey, st.RootKeyFile
	if st.Data != "" {
		config.Data = st.Data
	}
	return config
}

// readyLine starts a server with TLS, and stops it again.
func readyLine(t *testing.T, st server.Storage) (string, error) {
	config := configOn(t, st)
	config.PlainHTTP, config.AdminPassword = false, ""
	var line strings.Builder
	stop := errors.New("stop")
	err := server.Run(t.Context(), config, func(_ context.Context, s *server.Server) error { return errors.Join(s.PrintReady(&line), stop) })
	if errors.Is(err, stop) {
		err = nil
	}
	return line.String(), err
}

var fingerprint = regexp.MustCompile(`fingerprint=\S+`)

func TestPostgresFirstStart(t *testing.T) {
	st := server.Storage{DatabaseURL: services.Postgres(t).DSN, RootKey: newRootKey()}
	sqlite := server.DataDir(t.TempDir())
	startOn(t, sqlite).Stop()
	wantError := func(st server.Storage, want string) {
		t.Helper()
		if _, err := readyLine(t, st); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	wantError(server.Storage{DatabaseURL: st.DatabaseURL}, "requires FREEHOLD_ROOT_KEY")
	wantError(server.Storage{DatabaseURL: st.DatabaseURL, RootKey: "short"}, "FREEHOLD_ROOT_KEY must be 32 bytes")
	wantError(server.Storage{DatabaseURL: st.DatabaseURL, RootKey: st.RootKey, Data: sqlite}, "holds an installation")

	lines := make([]string, 3)
	var group sync.WaitGroup
	for i := range lines {
		group.Go(func() {
			var err error
			if lines[i], err = readyLine(t, st); err != nil {
				t.Error(err)
			}
		})
	}
	group.Wait()
	all, first := strings.Join(lines, ""), fingerprint.FindString(lines[0])
	if first == "" || strings.Count(all, first) != len(lines) || strings.Count(all, "password=") != 1 {
		t.Errorf("want one fingerprint and one generated password:\n%s", all)
	}

	wantError(server.Storage{DatabaseURL: st.DatabaseURL, RootKey: newRootKey()}, "FREEHOLD_ROOT_KEY is not the root key")
	file := filepath.Join(t.TempDir(), "key")
	if err := os.WriteFile(file, []byte(st.RootKey+"\n"), 0o400); err != nil {
		t.Fatal(err)
	}
	if line, err := readyLine(t, server.Storage{DatabaseURL: st.DatabaseURL, RootKeyFile: file}); err != nil || !strings.Contains(line, first) {
		t.Errorf("with the key in a file: %q, %v", line, err)
	}
}

func TestPostgresOlderSchemaIsLeftUntouched(t *testing.T) {
	db := services.Postgres(t)
	st := server.Storage{DatabaseURL: db.DSN, RootKey: newRootKey()}
	servertest.Start(t, configOn(t, st)).Stop()
	st.Data = server.DataDir(t.TempDir())
	file := filepath.Join(t.TempDir(), "backup")
	_, err := server.Backup(t.Context(), st, file, "", "test")
	noError(t, err)
	db.Exec("UPDATE freehold_head SET version = version - 1")

	// Every write replaces this row, which changes its transaction ID.
	const lastWriter = "SELECT xmin::text::bigint FROM freehold_head"
	writerBefore := db.Count(lastWriter)
	filesBefore := describeFiles(t, st.Data)
	errs := openWithEachCommand(t, configOn(t, st))
	_, errs["restore"] = server.Restore(t.Context(), st, file, "")
	for command, err := range errs {
		if !errors.Is(err, store.ErrVersion) {
			t.Errorf("%s: got %v, want ErrVersion", command, err)
		}
	}
	if db.Count(lastWriter) != writerBefore {
		t.Error("the database changed")
	}
	if diff := cmp.Diff(filesBefore, describeFiles(t, st.Data)); diff != "" {
		t.Errorf("the data directory changed:\n%s", diff)
	}
}

func TestPostgresOutage(t *testing.T) {
	db := services.Postgres(t)
	s := servertest.Start(t, configOn(t, server.Storage{DatabaseURL: db.DSN, RootKey: newRootKey()}))
	populate(t, s.Admin)
	session, err := s.Admin.Login(t.Context(), "admin", servertest.Password) // not yet cached
	if err != nil {
		t.Fatal(err)
	}
	get := func(path string) *apitest.Response {
		resp := s.RawClient(t, session.Token).Do(http.MethodGet, path, nil)
		if path == "/readyz" && regexp.MustCompile(`user=|127\.0\.0\.1`).Match(resp.Body) {
			t.Errorf("the public %s describes the database: %s", path, resp.Body)
		}
		return resp
	}
	paths := []string{"/api/v1/tenants", "/api/v1/nodes", "/readyz"}
	db.Stop()
	for _, path := range paths {
		wait.Until(t, path+" is unavailable", func() (int, bool) {
			resp := get(path)
			if resp.Status == http.StatusUnauthorized {
				t.Fatalf("%s: status %d", path, resp.Status)
			}
			return resp.Status, resp.Status == http.StatusServiceUnavailable && (path == "/readyz" || resp.Header.Get("Retry-After") != "")
		})
	}
	db.Start()
	for _, path := range paths {
		wait.Until(t, path+" recovers", func() (int, bool) {
			resp := get(path)
			return resp.Status, resp.Status == http.StatusOK
		})
	}
}

func TestPostgresBackupAndRestore(t *testing.T) {
	db, ctx := services.Postgres(t), t.Context()
	newDir := func() server.DataDir { return server.DataDir(t.TempDir()) }
	const stale = "left by the original"
	st := server.Storage{Data: newDir()}
	s := startOn(t, st.Data)
	populate(t, s.Admin)
	want := readAll(t, s.Admin)
	s.Stop()
	line, err := readyLine(t, st)
	noError(t, err)

	file, lastEntry := filepath.Join(t.TempDir(), "backup"), int64(0)
	db.Exec("CREATE DATABASE second")
	for _, url := range []string{db.DSN, db.DSN + " dbname=second", ""} {
		s = servertest.Start(t, configOn(t, st))
		var revision int64
		noError(t, s.Store.Update(ctx, func(tx store.Tx) (err error) {
			revision = tx.Revision()
			lastEntry, err = tx.Append("test", "key", nil)
			return errors.Join(err, tx.Trim("test", "", lastEntry+1))
		}))
		s.Stop()
		if st.DatabaseURL != "" {
			db.Exec("INSERT INTO blobs VALUES ('lease/leader', 0, 0, $1) ON CONFLICT (name) DO UPDATE SET data = $1", []byte(stale))
		}
		_, err := server.Backup(ctx, st, file, "", "test")
		noError(t, err)

		st = server.Storage{Data: newDir(), DatabaseURL: url}
		_, err = server.Restore(ctx, st, file, "")
		noError(t, err)
		if url != "" { // Another replica has only the root key.
			st.Data, st.RootKeyFile = newDir(), st.Data.Join("root.key")
		}
		if got, err := readyLine(t, st); err != nil || fingerprint.FindString(got) != fingerprint.FindString(line) {
			t.Errorf("%q: the fingerprint changed: %s, %v", url, got, err)
		}
		s = servertest.Start(t, configOn(t, st))
		if diff := cmp.Diff(want, readAll(t, s.Admin)); diff != "" {
			t.Errorf("%q: %s", url, diff)
		}
		if _, err := s.Store.Watch(ctx, revision, store.Query{Kind: "tenant"}); !errors.Is(err, store.ErrCompacted) {
			t.Errorf("%q: resuming a watch of the original: %v", url, err)
		}
		noError(t, s.Store.View(ctx, func(r store.Reader) error {
			if lease, _ := r.Blob("lease/leader"); string(lease) == stale {
				t.Errorf("%q: the lease was copied", url)
			}
			rows, err := r.Scan("audit", store.Scan{After: lastEntry - 1, Limit: 1})
			if len(rows) == 0 || rows[0].ID == lastEntry {
				t.Errorf("%q: audit rows from the last ID, %d: %v", url, lastEntry, rows)
			}
			return err
		}))
		s.Stop()
	}

	db.Exec("CREATE DATABASE third")
	for want, st := range map[string]server.Storage{
		"database is not empty": {Data: newDir(), DatabaseURL: db.DSN},
		"is not the root key":   {Data: newDir(), DatabaseURL: db.DSN + " dbname=third", RootKey: newRootKey()},
	} {
		_, err := server.Restore(ctx, st, file, "")
		if left, _ := os.ReadDir(string(st.Data)); err == nil || !strings.Contains(err.Error(), want) || len(left) > 0 {
			t.Errorf("got %v and files %v, want %q", err, left, want)
		}
	}
	// A restore that fails at its last statement leaves the database empty.
	db.Exec("TRUNCATE objects, terms, blobs, entries, claims, log; ALTER TABLE freehold_head ADD CHECK (revision < 0) NOT VALID")
	if _, err := server.Restore(ctx, server.Storage{Data: newDir(), DatabaseURL: db.DSN}, file, ""); err == nil || db.Count("SELECT count(*) FROM objects") != 0 {
		t.Errorf("a failed restore left objects: %v", err)
	}
}

func TestPostgresBackupKeepsOwnSpooledStates(t *testing.T) {
	ctx, file := t.Context(), filepath.Join(t.TempDir(), "backup")
	st := server.Storage{Data: server.DataDir(t.TempDir()), DatabaseURL: services.Postgres(t).DSN, RootKey: newRootKey()}
	noError(t, os.WriteFile(st.Data.Join("format"), fmt.Appendln(nil, sqlstore.SchemaVersion), 0o600))
	noError(t, os.WriteFile(st.Data.Join("replica"), []byte("a\n"), 0o600))
	s := servertest.Start(t, configOn(t, st))
	for _, owner := range []string{"a", "b"} {
		noError(t, s.Store.Update(ctx, func(tx store.Tx) error {
			return applytest.WriteRecord(tx, &apply.Record{UID: "of-" + owner, Owner: owner})
		}))
		spoolState(t, st.Data, "of-"+owner)
	}
	_, err := server.Backup(ctx, st, file, "", "test")
	noError(t, err)

	restored := server.DataDir(t.TempDir())
	_, err = server.Restore(ctx, server.Storage{Data: restored}, file, "")
	noError(t, err)
	if left, err := apply.Leftovers(restored.Join("tofu")); err != nil || len(left) != 1 || left["of-a"] == nil {
		t.Errorf("restored states: %v, %v; want only that of the replica's own run", left, err)
	}
	noError(t, startOn(t, restored).Store.View(ctx, func(r store.Reader) error {
		rec, err := apply.ReadRecord(r, "of-a")
		if err == nil && rec.Owner != "" {
			t.Errorf("the run still belongs to replica %s, so its state would be quarantined", rec.Owner)
		}
		return err
	}))
}

func TestPostgresResetPassword(t *testing.T) {
	st := server.Storage{DatabaseURL: services.Postgres(t).DSN, RootKey: newRootKey()}
	if _, err := server.ResetPassword(t.Context(), st, "admin"); err == nil || !strings.Contains(err.Error(), "no Freehold tables") {
		t.Errorf("empty database: %v", err)
	}
	s := servertest.Start(t, configOn(t, st))
	password, err := server.ResetPassword(t.Context(), st, "admin")
	noError(t, err)
	s.Login(t, "admin", password)
	wait.Until(t, "the running server ends the old session", func() (string, bool) {
		_, err := s.Admin.Whoami(t.Context())
		return fmt.Sprint(err), client.IsUnauthorized(err)
	})
}

func TestReplicaDirectoryRefusesSQLite(t *testing.T) {
	ctx, file := t.Context(), filepath.Join(t.TempDir(), "backup")
	old := server.Storage{Data: server.DataDir(t.TempDir())}
	startOn(t, old.Data).Stop()
	_, err := server.Backup(ctx, old, file, "", "test")
	noError(t, err)
	moved := server.Storage{Data: server.DataDir(t.TempDir()), DatabaseURL: services.Postgres(t).DSN, RootKeyFile: old.Data.Join("root.key")}
	_, err = server.Restore(ctx, moved, file, "")
	noError(t, err)
	moved.Data = old.Data
	servertest.Start(t, configOn(t, moved)).Stop()

	_, backupErr := server.Backup(ctx, old, file, "", "test")
	_, resetErr := server.ResetPassword(ctx, old, "admin")
	_, startErr := readyLine(t, old)
	for name, err := range map[string]error{"backup": backupErr, "reset-password": resetErr, "server": startErr} {
		if err == nil || !strings.Contains(err.Error(), "set --database-url") {
			t.Errorf("%s used the outdated SQLite database: %v", name, err)
		}
	}
}

func TestScheduledBackupRestores(t *testing.T) {
	config := configOn(t, server.Storage{RootKey: newRootKey()})
	config.BackupInterval, config.BackupKeep = time.Hour, 1
	if err := server.Run(t.Context(), config, nil); err == nil || !strings.Contains(err.Error(), "--backup-passphrase-file") {
		t.Errorf("without a passphrase: %v", err)
	}
	config.BackupPassphraseFile = filepath.Join(t.TempDir(), "passphrase")
	noError(t, os.WriteFile(config.BackupPassphraseFile, []byte("secret\n"), 0o600))
	config.BlobDir = t.TempDir()
	var files []string
	// The second server has lost its data. It must not count the first one's backup as its own.
	for i := range 2 {
		config.Data = server.DataDir(t.TempDir())
		s := servertest.Start(t, config)
		wait.Until(t, "a new backup is in the blob store", func() (string, bool) {
			files, _ = filepath.Glob(filepath.Join(config.BlobDir, "backups/*.backup"))
			return fmt.Sprint(files), len(files) == i+1
		})
		s.Stop()
	}
	restored := server.Storage{Data: server.DataDir(t.TempDir())}
	if _, err := server.Restore(t.Context(), restored, files[0], ""); !errors.Is(err, backup.ErrPassphrase) {
		t.Errorf("the backup is not encrypted: %v", err)
	}
	_, err := server.Restore(t.Context(), restored, files[0], "secret")
	noError(t, err)
	startOn(t, restored.Data) // The backup has supplied the root key.
}
