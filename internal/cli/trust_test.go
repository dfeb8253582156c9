package cli

import (
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"slices"
	"strings"
	"testing"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/server/servertest"
)

// tlsProxy puts a TLS proxy with a self-signed certificate in front of the shell's server.
func tlsProxy(t *testing.T, s *shell) (server *url.URL, fingerprint string) {
	t.Helper()
	plain, err := url.Parse(s.server.URL)
	if err != nil {
		t.Fatal(err)
	}
	front := httptest.NewTLSServer(httputil.NewSingleHostReverseProxy(plain))
	t.Cleanup(front.Close)
	if server, err = url.Parse(front.URL); err != nil {
		t.Fatal(err)
	}
	return server, client.Fingerprint(front.Certificate())
}

func TestLoginPinsLoopbackKey(t *testing.T) {
	s := loggedOutShell(t)
	server, fingerprint := tlsProxy(t, s)
	s.stdin = servertest.Password
	// TLS is detected although the address has no scheme.
	r := s.run("login", server.Host, "-u", "admin", "--password-stdin")
	if r.code != 0 || !strings.Contains(r.err, "Pinned the key of "+server.String()+": "+fingerprint) {
		t.Fatalf("%+v", r)
	}
	if got := s.ok("whoami"); got != "admin (role admin) at "+server.String()+"\n" {
		t.Fatal(got)
	}
	other := "sha256:" + strings.Repeat("0", 64)
	has(t, s.fails("whoami", "--fingerprint", other), fingerprint, "freehold rotate tls-key --new-key-file")
}

func TestLoginRejectsUntrustedServer(t *testing.T) {
	s := loggedOutShell(t)
	server, fingerprint := tlsProxy(t, s)
	s.stdin = servertest.Password
	elsewhere := "https://0.0.0.0:" + server.Port() // reaches this host, but is not a loopback address
	login := []string{"login", elsewhere, "-u", "admin", "--password-stdin"}
	if e := s.fails(login...); !strings.Contains(e, "--fingerprint "+fingerprint) {
		t.Errorf("the error omits the remedy: %s", e)
	}
	s.fails(append(login, "--fingerprint", "sha256:"+strings.Repeat("0", 64))...)
	if slices.Contains(s.takeRequests(), "POST /api/v1/auth/login") {
		t.Error("the password was sent")
	}
	s.ok(append(login, "--fingerprint", fingerprint)...)
	s.ok("whoami")
}
