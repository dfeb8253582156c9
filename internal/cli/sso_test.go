package cli

import (
	"fmt"
	"io"
	"regexp"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/identity/oidc"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// ssoShell returns a logged-out shell for a server whose identity provider is down. The browser's
// part of a login is tested in internal/web/e2e.
func ssoShell(t *testing.T, origin string) *shell {
	s := newShellOn(t, servertest.NewInMemory(t, func(c *server.Config) {
		c.OIDC = oidc.Config{Issuer: "https://id.invalid", ClientID: "id", RedirectURL: origin + oidc.CallbackPath, Roles: []string{"dev=edit"}}
	}))
	s.httpClient, s.env["BROWSER"] = s.server.HTTPClient, "none"
	delete(s.env, "FREEHOLD_TOKEN")
	return s
}

// startSSO runs a login up to its prompt, and returns its input and the code that a browser would show.
func (s *shell) startSSO() (j *job, input io.WriteCloser, code string) {
	s.input, input = io.Pipe()
	s.t.Cleanup(func() { input.Close() })
	j = s.background("login", "--sso")
	link := regexp.MustCompile(`http://127\.0\.0\.1:8080/ui/sso\?challenge=(\S+)`).FindStringSubmatch(j.err.String())
	if link == nil {
		s.t.Fatalf("no link in %q", j.err.String())
	}
	account := identity.Account{Issuer: "https://id.invalid", Subject: "1", Username: "ada", Role: identity.RoleEdit}
	_, code, err := s.server.Identity.IssueLoginCode(s.t.Context(), account, link[1])
	must(s.t, err)
	return j, input, code + "@127.0.0.1:8080"
}

func TestLoginWithSSO(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := ssoShell(t, "http://127.0.0.1:8080")
		j, _, otherCode := s.startSSO()
		j.interrupt()
		j.exits(t, 130)

		j, input, _ := s.startSSO()
		fmt.Fprintln(input, otherCode)
		j.exits(t, 1, "belongs to another login")

		j, input, code := s.startSSO()
		s.takeRequests()
		fmt.Fprintln(input, strings.Replace(code, "127.0.0.1:8080", "other.example", 1))
		j.exits(t, 1, `the code is for "other.example"`)
		s.assertNoWrites()

		j, input, _ = s.startSSO()
		input.Close()
		j.exits(t, 1, "no code was entered")

		j, _, _ = s.startSSO()
		<-time.After(ssoTimeout)
		j.exits(t, 1, "no code was entered within 10m")

		j, input, code = s.startSSO()
		fmt.Fprintf(input, " %s \r\n", code)
		j.exits(t, 0)
		has(t, j.out.String(), "as ada until")
		delete(s.env, "FREEHOLD_SERVER")
		has(t, s.ok("whoami"), "ada (role edit)")
		has(t, s.fails("create", "token", "mine"), "cannot have API tokens")
	})
}

func TestLoginWithSSOErrors(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := ssoShell(t, "https://cloud.example.com")
		has(t, s.fails("login", "--sso"), "log in to https://cloud.example.com")
		has(t, s.fails("login", "--sso", "-u", "ada"), "cannot be combined")
	})
	has(t, newShell(t).fails("login", "--sso"), "single sign-on is not configured")
}
