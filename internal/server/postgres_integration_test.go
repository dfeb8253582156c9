//go:build integration

package server_test

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/internal/backup"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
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

func TestPostgresReplicasReportVersionsAndLogs(t *testing.T) {
	st := server.Storage{DatabaseURL: services.Postgres(t).DSN, RootKey: newRootKey()}
	awaitReplicas := func(s *servertest.Server, want string) {
		t.Helper()
		wait.Until(t, "the status has "+want, func() (string, bool) {
			status, err := s.Admin.Status(t.Context())
			text := fmt.Sprint(status, err)
			return text, strings.Contains(text, want)
		})
	}
	start := func(version string) *servertest.Server {
		config := configOn(t, st)
		config.Version = version
		return servertest.Start(t, config)
	}
	leader := start("v0.3.0")
	awaitReplicas(leader, "runs v0.3.0")
	follower := start("v0.1.0")
	awaitReplicas(follower, "freehold v0.1.0 is too old")
	awaitReplicas(leader, "freehold v0.1.0 is too old")

	leader.Logger.Error("only on the leader")
	own, err := follower.Admin.ServerLog(t.Context())
	noError(t, err)
	forwarded, err := follower.Admin.LeaderLog(t.Context())
	noError(t, err)
	if own.Version != "v0.1.0" || own.Replica == forwarded.Replica || !strings.Contains(fmt.Sprint(forwarded.Lines), "only on the leader") {
		t.Errorf("the follower's log: %+v\nthe leader's: %+v", own, forwarded)
	}
}
