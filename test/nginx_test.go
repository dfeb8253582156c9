//go:build integration

package test

import (
	"bufio"
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// startNginx runs nginx in front of p with the configuration from the how-to, and returns its URL.
// It serves p's certificate.
func startNginx(t *testing.T, p *server) string {
	t.Helper()
	page, err := os.ReadFile("../docs/how-to/run-behind-a-proxy.md")
	if err != nil {
		t.Fatal(err)
	}
	// nginx inherits this socket, so that the port cannot be taken in between.
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	socket, err := l.File()
	if err != nil {
		t.Fatal(err)
	}
	defer socket.Close()

	dir := t.TempDir()
	config := "daemon off; pid nginx.pid; events {} http { access_log off;\n"
	for _, kind := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
		config += kind + "_temp_path temp;\n"
	}
	config += strings.NewReplacer("listen 443", "listen "+l.Addr().String(), "/etc/freehold", p.dir, "http://127.0.0.1:8080", p.url).
		Replace(string(regexp.MustCompile("(?s)```nginx\n(.*?)```").FindSubmatch(page)[1])) + "}"
	if err := os.WriteFile(filepath.Join(dir, "nginx.conf"), []byte(config), 0o600); err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(proctest.Tool(t, "nginx"), "-p", dir, "-c", "nginx.conf", "-e", "stderr")
	cmd.Env = []string{"NGINX=3;"}
	cmd.ExtraFiles = []*os.File{socket}
	proctest.NewOwner(t, syscall.SIGTERM).Start(t, cmd) // SIGKILL would leave the worker running.
	return "https://" + l.Addr().String()
}

// from returns a view of p whose requests come from the given loopback address, without a credential.
func (p *server) from(t *testing.T, address string) *server {
	view := *p
	transport := p.client.Transport.(*http.Transport).Clone()
	transport.DialContext = (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(address)}}).DialContext
	t.Cleanup(transport.CloseIdleConnections)
	view.client, view.token = &http.Client{Transport: transport}, ""
	return &view
}

func credentials(user, password string) string {
	return fmt.Sprintf(`{"username":%q,"password":%q}`, user, password)
}

func enrollment(node, token string) string {
	return fmt.Sprintf(`{"node_id":%q,"enrollment_token":%q,"protocol_version":3,"agent_version":"v1","public_key":%q,"boot_id":"b","boot_seq":1}`,
		node, token, base64.StdEncoding.EncodeToString(make([]byte, 32)))
}

func TestBehindNginx(t *testing.T) {
	t.Parallel()
	p := startServer(t, t.TempDir())
	p.Terminate()
	p.args = []string{"--plain-http", "--trusted-proxies", "192.0.2.0/24,127.0.0.1"}
	p.boot(t)
	const operatorAddress, strangerAddress = "127.0.0.2", "127.0.0.3"
	direct := p.from(t, strangerAddress)
	p.url = startNginx(t, p)
	operator, stranger := p.from(t, operatorAddress), p.from(t, strangerAddress)

	// The stranger poses as the operator, through the proxy and around it.
	exhaust := func(path, body string) {
		t.Helper()
		for _, via := range []*server{stranger, direct} {
			wait.Until(t, "the stranger is limited on "+path, func() (int, bool) {
				res := via.api().Open(t.Context(), "POST", path, body, "X-Forwarded-For", operatorAddress, "X-Real-IP", operatorAddress)
				return res.StatusCode, res.StatusCode == http.StatusTooManyRequests
			})
		}
	}
	exhaust("/api/v1/auth/login", credentials("admin", "guess"))
	login := operator.api().Open(t.Context(), "POST", "/api/v1/auth/login", credentials("admin", proctest.AdminPassword))
	if login.StatusCode != http.StatusOK || !login.Cookies()[0].Secure {
		t.Fatalf("the operator's login returned %s with the cookies %v", login.Status, login.Cookies())
	}
	operator.token = login.Cookies()[0].Value

	token := operator.want(http.StatusCreated, "POST", "/api/v1/nodes", `{"node_id":"edge"}`).str("enrollment_token")
	exhaust("/agent/v1/enroll", enrollment("edge", "guess"))
	operator.want(http.StatusOK, "POST", "/agent/v1/enroll", enrollment("edge", token))

	for query, address := range map[string]string{
		"action=login&outcome=rejected": strangerAddress, "action=enroll-agent&outcome=rejected": strangerAddress,
		"action=enroll-agent&outcome=accepted": operatorAddress, "resource=node/edge&principal=admin": operatorAddress,
	} {
		for _, entry := range wait.Until(t, "audit entries with "+query, func() ([]object, bool) {
			items := operator.want(http.StatusOK, "GET", "/api/v1/audit?"+query, "").items()
			return items, len(items) > 0
		}) {
			if entry.str("address") != address {
				t.Errorf("%s does not have the address %s", entry.json(), address)
			}
		}
	}

	version := operator.publish(t, "process", "command: sleep\nargs: ['1000']")
	operator.setDesiredState("edge", "orders", "running", version)
	etag := operator.api().Open(t.Context(), "GET", streamPath("edge", "orders"), "").Header.Get("ETag")
	if etag != `W/"generation-1"` {
		t.Fatalf("nginx did not weaken the ETag %s", etag)
	}
	for _, want := range []int{http.StatusAccepted, http.StatusPreconditionFailed} {
		res := operator.api().Open(t.Context(), "PUT", streamPath("edge", "orders")+"/desired-state", `{"state":"stopped","config_version":"`+version+`"}`, "If-Match", etag)
		if body, _ := io.ReadAll(res.Body); res.StatusCode != want {
			t.Errorf("If-Match returned %s, want %d: %s", res.Status, want, body)
		}
	}

	watch := operator.api().Open(t.Context(), "GET", "/api/v1/tenants/events?watch=true", "")
	operator.create(t, "prod", 0, 0)
	event := make(chan string, 1)
	go func() {
		line, _ := bufio.NewReader(watch.Body).ReadString('}')
		event <- line
	}()
	if line := wait.Receive(t, "an event through the proxy", event); !strings.Contains(line, "ADDED") {
		t.Errorf("the watch sent %q", line)
	}
}
