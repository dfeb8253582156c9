package cli

import (
	"net/http"
	"os"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/cli/config"
	"freehold.dev/freehold/internal/server/servertest"
)

func loggedOutShell(t *testing.T) *shell {
	s := newShell(t)
	delete(s.env, "FREEHOLD_SERVER")
	delete(s.env, "FREEHOLD_TOKEN")
	return s
}

func TestLoginAndLogout(t *testing.T) {
	s := loggedOutShell(t)
	s.stdin = servertest.Password + "\n"
	out := s.ok("login", s.server.URL, "--username", "admin", "--password-stdin", "--name", "lab")
	if !strings.Contains(out, "as admin until ") {
		t.Fatal(out)
	}
	path := s.home + "/.config/freehold/config.yaml"
	saved, err := config.Load(path)
	must(t, err)
	if strings.Contains(out, saved.Contexts[0].Token) {
		t.Error("login printed the token")
	}
	info, err := os.Stat(path)
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Fatalf("%v, %v", info, err)
	}
	if got := s.ok("whoami"); got != "admin (role admin) at "+s.server.URL+"\n" {
		t.Fatal(got)
	}
	want(t, s.ok("config", "current-context"), "lab")
	if got := s.ok("config", "get-contexts"); !strings.Contains(got, "*         lab    "+s.server.URL+"   admin   yes") {
		t.Fatal(got)
	}
	s.ok("logout")
	c, err := config.Load(path)
	if x, _ := c.Get("lab"); err != nil || x.Token != "" || x.Server != s.server.URL {
		t.Fatalf("%+v, %v", x, err)
	}
	if e := s.fails("whoami"); !strings.Contains(e, "to log in") {
		t.Fatal(e)
	}
	// Without SERVER and name, the current context is logged in again.
	s.ok("login", "-u", "admin", "--password-stdin")
	want(t, s.ok("config", "current-context"), "lab")
	s.ok("config", "delete-context", "lab")
	s.fails("config", "use-context", "lab")
}

func TestLoginWrongPassword(t *testing.T) {
	s := loggedOutShell(t)
	s.stdin = "guess"
	if e := s.fails("login", s.server.URL, "-u", "admin", "--password-stdin"); !strings.Contains(e, "login to "+s.server.URL+" failed: ") ||
		strings.Contains(e, "to log in") {
		t.Fatal(e)
	}
	if _, err := os.Stat(s.home + "/.config/freehold/config.yaml"); err == nil {
		t.Fatal("a context was saved")
	}
}

func TestTokenIsNotSentToOtherServer(t *testing.T) {
	s := loggedOutShell(t)
	other := newShell(t)
	s.stdin = servertest.Password
	s.ok("login", s.server.URL, "-u", "admin", "--password-stdin")
	other.intercept("GET /api/v1/auth/whoami", func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if r.Header.Get("Authorization") != "" {
			t.Error("the token was sent to another server")
		}
		next.ServeHTTP(w, r)
	})
	if e := s.fails("whoami", "--server", other.server.URL); !strings.Contains(e, "to log in") {
		t.Fatal(e)
	}
	other.intercept("GET /api/v1/auth/whoami", nil)
	s.ok("whoami", "--server", s.server.URL)
	s.env["FREEHOLD_SERVER"], s.env["FREEHOLD_TOKEN"] = other.server.URL, other.server.Token
	s.ok("whoami")
	s.ok("login", other.server.URL, "-u", "admin", "--password-stdin", "--name", "second")
	delete(s.env, "FREEHOLD_SERVER")
	delete(s.env, "FREEHOLD_TOKEN")
	if got := s.ok("whoami", "--context", "second"); !strings.Contains(got, other.server.URL) {
		t.Fatal(got)
	}
}

func TestCompletion(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, _ *testAgent) {
		s.populate()
		s.ok("run", "stream/local/orders", "-f", "orders.yaml")
		for typed, want := range map[string]string{
			"__complete logs stream ":                   "local/orders",
			"__complete get streams -n ":                "far",
			"__complete get te":                         "tenants",
			"__complete get tenants pr":                 "prod",
			"__complete get tenant/":                    "tenant/lab",
			"__complete kubeconfig ":                    "lab",
			"__complete get ng -t ":                     "prod",
			"__complete delete node-group -t prod prod": "prod-control-plane",
			"__complete get tenants -o ":                "yaml",
		} {
			args := strings.Fields(typed)
			if strings.HasSuffix(typed, " ") {
				args = append(args, "")
			}
			if got := s.ok(args...); !strings.Contains(got, want+"\n") {
				t.Errorf("%s: %s, want %s", typed, got, want)
			}
		}
		for _, shell := range []string{"bash", "zsh", "fish"} {
			if out := s.ok("completion", shell); !strings.Contains(out, "freehold") {
				t.Errorf("%s: %.80s", shell, out)
			}
		}
		s.fails("completion", "tcsh")
	})
}
