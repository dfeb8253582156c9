//go:build integration

package server_test

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"

	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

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

func TestPostgresOutage(t *testing.T) {
	db := services.Postgres(t)
	s := servertest.Start(t, configOn(t, server.Storage{DatabaseURL: db.DSN, RootKey: newRootKey()}))
	populate(t, s.Admin)
	session, err := s.Admin.Login(t.Context(), "admin", servertest.Password) // not yet cached
	if err != nil {
		t.Fatal(err)
	}
	get := func(path string) *http.Response {
		req, _ := http.NewRequest(http.MethodGet, s.URL+path, nil)
		req.Header.Set("Authorization", "Bearer "+session.Token)
		resp, err := s.HTTPClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		return resp
	}
	paths := []string{"/api/v1/tenants", "/api/v1/nodes", "/readyz"}
	db.Stop()
	for _, path := range paths {
		wait.Until(t, path+" is unavailable", func() (string, bool) {
			resp := get(path)
			if resp.StatusCode == http.StatusUnauthorized {
				t.Fatalf("%s: %s", path, resp.Status)
			}
			return resp.Status, resp.StatusCode == http.StatusServiceUnavailable && (path == "/readyz" || resp.Header.Get("Retry-After") != "")
		})
	}
	db.Start()
	for _, path := range paths {
		wait.Until(t, path+" recovers", func() (string, bool) {
			resp := get(path)
			return resp.Status, resp.StatusCode == http.StatusOK
		})
	}
}
