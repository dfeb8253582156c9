package server_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
)

func s3Config(t *testing.T, url, creds string) server.Config {
	t.Helper()
	config := servertest.Config(t)
	config.S3URL, config.S3Creds = url, filepath.Join(t.TempDir(), "s3.creds")
	if err := os.WriteFile(config.S3Creds, []byte(creds), 0o600); err != nil {
		t.Fatal(err)
	}
	return config
}

func TestInvalidS3Settings(t *testing.T) {
	const url = "https://s3.invalid/bucket"
	both, noCreds := s3Config(t, url, "id:hunter2"), s3Config(t, url, "")
	both.BlobDir, noCreds.S3Creds = t.TempDir(), ""
	for want, config := range map[string]server.Config{
		"--blob-dir cannot be combined": both,
		"must be set together":          noCreds,
		"ACCESS_KEY:SECRET_KEY":         s3Config(t, url, "hunter2"),
		"--s3-url: ":                    s3Config(t, "https://id:hunter2@s3.invalid/bucket", "id:hunter2"),
	} {
		err := config.Validate()
		if err == nil {
			err = server.Run(t.Context(), config, func(context.Context, *server.Server) error { return errors.New("it started") })
		}
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("got %v, want %q and no secret", err, want)
		}
	}
}

func TestSnapshotsAreReadFromS3(t *testing.T) {
	requests := make(chan string, 100)
	s3 := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !r.URL.Query().Has("prefix") { // the server lists VM backups and interrupted uploads when it starts
			requests <- r.URL.Path + " " + r.Header.Get("Authorization")
		}
		w.WriteHeader(http.StatusForbidden)
	}))
	defer s3.Close()
	config := s3Config(t, s3.URL+"/bucket/prefix", "id:secret\n")
	config.S3Region = "mars-1"
	s := servertest.Start(t, config)
	servertest.Put(t, s, cloud.Tenants, "prod", func(*cloud.Tenant) {})
	servertest.Put(t, s, cloud.EtcdSnapshots, "prod/a", func(s *cloud.EtcdSnapshot) {
		s.Labels = map[string]string{cloudv1.LabelTenant: "prod"}
		s.Status.Phase, s.Status.Key = cloudv1.SnapshotReady, "etcd/a"
	})
	if _, err := s.Admin.DownloadEtcdSnapshot(t.Context(), "prod", "a"); err == nil || !strings.Contains(err.Error(), "S3 bucket bucket") {
		t.Fatalf("download = %v, want the bucket's refusal", err)
	}
	if got := <-requests; !strings.HasPrefix(got, "/bucket/prefix/etcd/a ") || !strings.Contains(got, "Credential=id/") || !strings.Contains(got, "/mars-1/") {
		t.Errorf("request %q lacks the prefix, access key or region", got)
	}
}
