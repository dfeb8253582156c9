package cli

import (
	"strings"
	"testing"
)

func TestUsers(t *testing.T) {
	s := newShell(t)
	s.stdin = "the first password"
	want(t, s.ok("create", "user", "ada", "--role", "edit", "--password-stdin"), "user/ada created")
	want(t, s.ok("set", "role", "user/ada", "view"), "user/ada role updated")
	s.server.Login(t, "ada", s.stdin)
	s.stdin = "the second password"
	want(t, s.ok("set", "password", "user", "ada", "--password-stdin"), "user/ada password updated")
	s.server.Login(t, "ada", s.stdin)
	if got := s.ok("get", "users", "-o", "yaml"); !strings.Contains(got, "ada") || strings.Contains(got, "password") {
		t.Error(got)
	}
	has(t, s.ok("describe", "user", "ada"), "role: view")
	s.stdin = "kind: User\nmetadata: {name: ada}\nspec: {role: view, password: the third password}"
	want(t, s.ok("apply", "-f", "-"), "user/ada configured")
	s.server.Login(t, "ada", "the third password")
	want(t, s.ok("delete", "user", "ada"), "user/ada deleted")
	has(t, s.fails("describe", "user", "ada"), "not found")
	s.fails("set", "role", "ada", "view")
	has(t, s.ok("audit", "user/ada"), "create-user", "spec.role")
}

func TestTokens(t *testing.T) {
	s := newShell(t)
	r := s.run("create", "token", "nightly", "--ttl", "24h")
	has(t, r.err, "token/nightly created for admin")
	token := strings.TrimSpace(r.out)
	s.ok("whoami", "--token", token)
	if s.stdin = s.ok("get", "tokens", "-o", "yaml"); !strings.Contains(s.stdin, "nightly") || strings.Contains(s.stdin, token) {
		t.Error(s.stdin)
	}
	want(t, s.ok("delete", "token", "nightly"), "token/admin/nightly deleted")
	has(t, s.fails("apply", "-f", "-"), "freehold create token")
	want(t, s.ok("get", "tokens", "--user", "admin"))
	has(t, s.fails("whoami", "--token", token, "--server", s.server.URL), "to log in: freehold login --server '"+s.server.URL+"'")
	s.fails("delete", "token", "nightly")
}

func TestSelfService(t *testing.T) {
	s := newShell(t)
	s.stdin = "the first password"
	s.ok("create", "user", "ada", "--password-stdin")
	s.ok("create", "token", "other")
	session, err := s.server.Admin.Login(t.Context(), "ada", s.stdin)
	if err != nil {
		t.Fatal(err)
	}
	s.env["FREEHOLD_TOKEN"] = session.Token

	has(t, s.fails("set", "password", "--password-stdin"), "two lines")
	s.stdin = "a wrong password\nthe second password\n"
	has(t, s.fails("set", "password", "--password-stdin"), "the current password is wrong")
	s.stdin = "the first password\nthe second password\n"
	want(t, s.ok("set", "password", "--password-stdin"), "password updated")
	s.server.Login(t, "ada", "the second password")

	token := strings.TrimSpace(s.run("create", "token", "nightly").out)
	has(t, s.ok("whoami", "--token", token), "ada")
	if got := s.ok("get", "tokens"); !strings.Contains(got, "nightly") || strings.Contains(got, "other") {
		t.Error(got)
	}
	has(t, s.ok("describe", "token", "nightly"), "nightly")
	has(t, s.fails("create", "token", "stolen", "--user", "admin"), `requires "admin"`)
	has(t, s.fails("delete", "token", "admin/other"), "an admin can change it")
	want(t, s.ok("delete", "token", "nightly"), "token/ada/nightly deleted")
	s.fails("whoami", "--token", token)
}
