package server_test

import (
	"encoding/json"
	"io"
	"net/http"
	"strings"
	"testing"

	"filippo.io/age"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestVMBackupKeysAreAudited(t *testing.T) {
	s := servertest.New(t)
	send := func(method, path string, body any) (string, http.Header) {
		t.Helper()
		res := s.RawClient(t, s.Token).Open(t.Context(), method, "/api/v1/"+path, body)
		defer res.Body.Close()
		data, err := io.ReadAll(res.Body)
		if err != nil || res.StatusCode >= 300 {
			t.Fatalf("%s %s: %s, %v", method, path, data, err)
		}
		return string(data), res.Header
	}
	other, _ := age.GenerateX25519Identity()
	send("POST", "vm-backup-keys", atlasv1.VMBackupKeys{Keys: []string{other.String()}})
	var got atlasv1.VMBackupKeys
	body, _ := send("GET", "vm-backup-keys", nil)
	if json.Unmarshal([]byte(body), &got) != nil || len(got.Keys) != 2 || got.Keys[1] != other.String() {
		t.Errorf("the keys are %s", body)
	}
	log, _ := send("GET", "audit", nil)
	if strings.Count(log, "-vm-backup-keys") != 2 || strings.Contains(log, "AGE-SECRET") {
		t.Errorf("the audit log is %s", log)
	}

	_, header := send("POST", "vm-backup-policies", atlasv1.VMBackupPolicy{Metadata: meta.Metadata{Name: "all"}})
	if warning := header.Get("Warning"); !strings.Contains(warning, "--s3-url") {
		t.Errorf("with backups in the data directory, the warning is %q", warning)
	}
}
