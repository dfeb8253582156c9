package test

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// launch starts a binary with additional environment variables.
func launch(t *testing.T, env []string, name string, args ...string) *proctest.Process {
	t.Helper()
	cmd := proctest.Command(t, name, args...)
	cmd.Env = append(cmd.Env, env...)
	return proctest.Start(t, cmd)
}

// start starts a binary and waits for its ready line.
func start(t *testing.T, env []string, name string, args ...string) *proctest.Process {
	t.Helper()
	p := launch(t, env, name, args...)
	p.ReadyLine()
	return p
}

// server is a "freehold server" process with an administrator's session.
type server struct {
	*proctest.Process
	t     *testing.T
	dir   string
	args  []string
	env   []string // added to the test's environment
	url   string
	token string
	// fingerprint comes from the ready line.
	fingerprint string
	client      *http.Client
}

// startServer starts a server on a new or existing data directory and logs in.
func startServer(t *testing.T, dir string, args ...string) *server {
	t.Helper()
	p := &server{dir: dir, args: args}
	p.boot(t)
	return p
}

func (p *server) boot(t *testing.T) {
	t.Helper()
	cmd := proctest.ServerCommand(t, p.dir, "--apply-debounce", "100ms", "--change-settle", "1s")
	cmd.Args = append(cmd.Args, p.args...)
	cmd.Env = append(cmd.Env, "XDG_CONFIG_HOME="+filepath.Join(p.dir, "config"))
	cmd.Env = append(cmd.Env, p.env...)
	p.Process = proctest.Start(t, cmd)
	p.connect(t)
}

// connect reads the ready line and logs in.
func (p *server) connect(t *testing.T) {
	t.Helper()
	p.t = t
	p.url = p.ReadyField("api")
	if strings.Contains(p.ReadyLine(), " fingerprint=") { // absent with plain HTTP
		p.fingerprint = p.ReadyField("fingerprint")
	}
	p.client = clientTrusting(t, filepath.Join(p.dir, "tls.crt"))
	p.token = p.api().Login("admin", proctest.AdminPassword)
}

// api returns a client for the server's current address and session.
func (p *server) api() apitest.Client {
	return apitest.Client{T: p.t, URL: p.url, Token: p.token, HTTP: p.client}
}

// clientTrusting returns an HTTP client that trusts one certificate.
func clientTrusting(t *testing.T, certificate string) *http.Client {
	t.Helper()
	pem, err := os.ReadFile(certificate)
	if err != nil {
		t.Fatal(err)
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(pem) {
		t.Fatalf("%s holds no certificate", certificate)
	}
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, ForceAttemptHTTP2: true}
	t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport}
}

// crash kills the server and starts it again on the same data.
func (p *server) crash(t *testing.T) {
	t.Helper()
	p.Kill()
	p.boot(t)
}

// object is a decoded JSON response.
type object map[string]any

// at returns the value at a dotted path, or nil.
func (o object) at(path string) any { return apitest.Field(apitest.Object(o), path) }

func (o object) str(path string) string { s, _ := o.at(path).(string); return s }
func (o object) num(path string) int    { f, _ := o.at(path).(float64); return int(f) }
func (o object) bool(path string) bool  { b, _ := o.at(path).(bool); return b }

func (o object) items() []object {
	list, _ := o["items"].([]any)
	out := make([]object, 0, len(list))
	for _, v := range list {
		out = append(out, object(v.(map[string]any)))
	}
	return out
}

func (o object) json() string { b, _ := json.Marshal(o); return string(b) }

// call sends one request with the session's token; the body is JSON text.
func (p *server) call(method, path, body string) (int, []byte) {
	p.t.Helper()
	resp := p.api().Do(method, path, body)
	return resp.Status, resp.Body
}

// want sends a request and requires the given status code.
func (p *server) want(status int, method, path, body string) object {
	p.t.Helper()
	resp := p.api().Do(method, path, body).Want(status)
	if len(resp.Body) == 0 {
		return nil
	}
	return resp.Object()
}

// untilActive waits until a tenant is active and ready with n machines.
func (p *server) untilActive(t *testing.T, tenant string, n int) object {
	t.Helper()
	var got object
	wait.Until(t, "tenant "+tenant+" active", func() (string, bool) {
		got = p.want(http.StatusOK, "GET", "/api/v1/tenants/"+tenant, "")
		return fmt.Sprint(got.at("status")), got.str("status.phase") == "active" && got.bool("status.ready") && got.num("status.machines.healthy") == n && got.num("status.machines.total") == n
	})
	return got
}

// untilGone waits until a tenant is deleted, then checks that it owns no machines.
func (p *server) untilGone(t *testing.T, tenant string) {
	t.Helper()
	wait.Until(t, "tenant "+tenant+" gone", func() (string, bool) {
		status, data := p.call("GET", "/api/v1/tenants/"+tenant, "")
		return string(data), status == http.StatusNotFound
	})
	list := p.want(http.StatusOK, "GET", "/api/v1/machines?labelSelector=rezuscloud.io/tenant%3D"+tenant, "")
	if list.num("total") != 0 {
		t.Fatalf("machines still carry the label of %s: %s", tenant, list.json())
	}
}
