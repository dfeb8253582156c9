package server_test

import (
	"encoding/json"
	"os"
	"regexp"
	"strings"
	"testing"

	"golang.org/x/crypto/bcrypt"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/apitest"
)

// route is an operation in the OpenAPI document.
type route struct{ ID, Method, Path, Access string }

// routes returns every operation of the operator API.
func routes(t *testing.T) (all []route) {
	t.Helper()
	data, err := os.ReadFile("../../api/openapi.json")
	if err != nil {
		t.Fatal(err)
	}
	var doc struct {
		Paths map[string]map[string]struct {
			ID     string `json:"operationId"`
			Access string `json:"x-access"`
		}
	}
	if err := json.Unmarshal(data, &doc); err != nil {
		t.Fatal(err)
	}
	for path, methods := range doc.Paths {
		for method, op := range methods {
			all = append(all, route{op.ID, strings.ToUpper(method), path, op.Access})
		}
	}
	return all
}

// probe sends an empty request for a nonexistent object and returns the status code.
func (r route) probe(t *testing.T, server, token string) int {
	t.Helper()
	path := regexp.MustCompile(`{[^}]*}`).ReplaceAllString(r.Path, "x")
	res := apitest.Client{T: t, URL: server, Token: token}.Open(t.Context(), r.Method, path, nil)
	_ = res.Body.Close()
	return res.StatusCode
}

func TestRoutesEnforceDocumentedRoles(t *testing.T) {
	s := servertest.New(t)
	admin := s.Admin
	hash, err := bcrypt.GenerateFromPassword([]byte(servertest.Password), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	rank := map[string]int{"public": 0, "view": 1, "edit": 2, "admin": 3}
	tokens := map[string]string{"public": ""}
	for _, role := range []string{"view", "edit", "admin"} {
		user := &identityv1.User{Metadata: meta.Metadata{Name: "one-" + role}, Spec: identityv1.UserSpec{Role: role, PasswordHash: string(hash)}}
		if _, err := client.Users(admin).Create(t.Context(), user); err != nil {
			t.Fatal(err)
		}
		token, err := admin.CreateToken(t.Context(), user.Metadata.Name, &identityv1.APIToken{})
		if err != nil {
			t.Fatal(err)
		}
		tokens[role] = token.Token
	}
	for _, r := range routes(t) {
		if r.ID == "login" { // returns 401 for an unknown user
			continue
		}
		for role, token := range tokens {
			status := r.probe(t, s.URL, token)
			switch allowed := rank[role] >= rank[r.Access]; {
			case allowed && (status == 401 || status == 403), !allowed && role == "public" && status != 401, !allowed && role != "public" && status != 403:
				t.Errorf("%s %s requires %s, but returned %d to %s", r.Method, r.Path, r.Access, status, role)
			}
		}
	}
}
