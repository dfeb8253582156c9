//go:build integration && soak

//soak:part postgres

package server_test

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/client"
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
