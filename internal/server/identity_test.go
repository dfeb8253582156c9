package server_test

import (
	"strings"
	"testing"

	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/apitest"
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
		contentType := "application/json"
		if tt.method == "PATCH" {
			contentType = apitest.MergePatch
		}
		resp := s.RawClient(t, session.Token).Do(tt.method, "/api/v1/"+tt.path, tt.body, "Content-Type", contentType)
		if resp.Status != tt.status {
			t.Errorf("%s: status %d, want %d: %s", resp.Request, resp.Status, tt.status, resp.Body)
		}
		secrets := []string{"hunter2", "$2a$0", "$2a$1", "idHash", "userUid"}
		if strings.Contains(tt.path, "dryRun") {
			secrets = append(secrets, "eyJ") // the start of a JWT
		}
		for _, secret := range secrets {
			if strings.Contains(string(resp.Body), secret) {
				t.Errorf("%s %s returned %q: %s", tt.method, tt.path, secret, resp.Body)
			}
		}
	}
}
