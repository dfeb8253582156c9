package server_test

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/server/servertest"
)

func TestIdentityRoutesProtectCredentials(t *testing.T) {
	s := servertest.New(t)
	session, err := s.Admin.Login(t.Context(), "admin", servertest.Password)
	if err != nil {
		t.Fatal(err)
	}
	const user = `{"metadata":{"name":"ann"},"spec":{"role":"view","password":"hunter2"}}`
	for _, tt := range []struct {
		method, path, body string
		status             int
	}{
		{"POST", "users?dryRun=true", user, 201},
		{"POST", "users", user, 201},
		{"PATCH", "users/ann", `{"spec":{"password":"hunter2b"}}`, 200},
		{"PATCH", "users/ann", `{"spec":{"passwordHash":"hunter2"}}`, 400},
		{"PATCH", "users/ann", `{"spec":{"passwordHash":null}}`, 200},
		{"PATCH", "users/ann", `{"metadata":{"uid":"other"},"spec":{"password":"hunter2c"}}`, 409},
		{"PATCH", "users/ann", `{"metadata":{"finalizers":["example.com/keep"]}}`, 400},
		{"PATCH", "users/ann?dryRun=true", `{"spec":{"password":"hunter2c"}}`, 200},
		{"DELETE", "users/ann?dryRun=true", "", 200},
		{"POST", "auth/login", `{"username":"ann","password":"hunter2b"}`, 200},
		{"POST", "users/ann/tokens?dryRun=true", `{"metadata":{"name":"ci"}}`, 201},
		{"POST", "users/ann/tokens", `{"metadata":{"name":"ci"}}`, 201},
		{"GET", "users/ann/tokens/events", "", 200},
		{"GET", "users/ann/events?scope=all", "", 200},
		{"DELETE", "users/ann", "", 200},
		{"GET", "users/events", "", 200},
		{"PATCH", "users/admin", `{"spec":{"role":"edit"}}`, 409},
		{"DELETE", "users/admin?dryRun=true", "", 409},
		{"POST", "auth/logout?dryRun=true", "", 400},
		{"GET", "audit", "", 200},
	} {
		req, err := http.NewRequestWithContext(t.Context(), tt.method, s.URL+"/api/v1/"+tt.path, strings.NewReader(tt.body))
		if err != nil {
			t.Fatal(err)
		}
		req.Header.Set("Authorization", "Bearer "+session.Token)
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		body, err := io.ReadAll(resp.Body)
		_ = resp.Body.Close()
		if err != nil || resp.StatusCode != tt.status {
			t.Errorf("%s %s = %d, %v; want %d: %s", tt.method, tt.path, resp.StatusCode, err, tt.status, body)
		}
		secrets := []string{"hunter2", "$2a$0", "$2a$1", "idHash", "userUid"}
		if strings.Contains(tt.path, "dryRun") {
			secrets = append(secrets, "eyJ") // the start of a JWT
		}
		for _, secret := range secrets {
			if strings.Contains(string(body), secret) {
				t.Errorf("%s %s returned %q: %s", tt.method, tt.path, secret, body)
			}
		}
	}
}
