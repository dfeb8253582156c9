package test

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
)

const adminPassword = "correct horse battery staple"

// process is a binary under test.
type process struct {
	t    *testing.T
	cmd  *exec.Cmd
	log  *lockedBuffer // stderr, and stdout after the first line
	line string        // the first line of stdout
	done chan struct{}
}

// launch starts a binary without waiting for it to be ready.
func launch(t *testing.T, env []string, name string, args ...string) (p *process, first <-chan string) {
	t.Helper()
	cmd := exec.Command(filepath.Join(bin, name), args...)
	cmd.Env = append(os.Environ(), env...)
	return launchCommand(t, cmd)
}

func launchCommand(t *testing.T, cmd *exec.Cmd) (p *process, first <-chan string) {
	t.Helper()
	p = &process{t: t, cmd: cmd, log: &lockedBuffer{}, done: make(chan struct{})}
	cmd.Stderr = p.log
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	line := make(chan string, 1)
	go func() {
		defer close(p.done)
		r := bufio.NewReader(stdout)
		text, _ := r.ReadString('\n')
		line <- strings.TrimSpace(text)
		_, _ = io.Copy(p.log, r)
		_ = cmd.Wait()
	}()
	t.Cleanup(func() {
		p.kill()
		if t.Failed() {
			t.Logf("%s wrote:\n%s", cmd, tail(p.log.String(), 12000))
		}
	})
	return p, line
}

// start starts a binary and waits for its ready line.
func start(t *testing.T, env []string, name string, args ...string) *process {
	t.Helper()
	p, first := launch(t, env, name, args...)
	if p.line = wait.Receive(t, name+" is ready", first); p.line == "" {
		t.Fatalf("%s exited before it was ready", name)
	}
	return p
}

// kill sends SIGKILL and waits for the process.
func (p *process) kill() {
	_ = p.cmd.Process.Kill()
	<-p.done
}

// stop sends SIGTERM and returns the exit code.
func (p *process) stop() int {
	p.t.Helper()
	if err := p.cmd.Process.Signal(syscall.SIGTERM); err != nil {
		p.t.Fatal(err)
	}
	wait.Receive(p.t, p.cmd.Path+" exits on SIGTERM", p.done)
	return p.cmd.ProcessState.ExitCode()
}

type lockedBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

func (b *lockedBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

func tail(s string, n int) string {
	if len(s) > n {
		return "…" + s[len(s)-n:]
	}
	return s
}

// server is a "freehold server" process with an administrator's session.
type server struct {
	*process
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
	args := append([]string{"server", "--data", p.dir, "--listen", "127.0.0.1:0", "--apply-debounce", "100ms", "--change-settle", "1s"}, p.args...)
	env := append([]string{"FREEHOLD_ADMIN_PASSWORD=" + adminPassword, "XDG_CONFIG_HOME=" + filepath.Join(p.dir, "config")}, p.env...)
	p.process = start(t, env, "freehold", args...)
	p.connect(t)
}

// connect reads the ready line and logs in.
func (p *server) connect(t *testing.T) {
	t.Helper()
	for field := range strings.FieldsSeq(p.line) {
		if url, ok := strings.CutPrefix(field, "api="); ok {
			p.url = url
		}
		if fingerprint, ok := strings.CutPrefix(field, "fingerprint="); ok {
			p.fingerprint = fingerprint
		}
	}
	if p.url == "" {
		t.Fatalf("the ready line has no api field: %q", p.line)
	}
	p.client = clientTrusting(t, filepath.Join(p.dir, "tls.crt"))
	p.token = ""
	// The first requests can time out if the disk is busy.
	wait.Until(t, "log in", func() (string, bool) {
		status, data, err := p.try("POST", "/api/v1/auth/login", `{"username":"admin","password":"`+adminPassword+`"}`)
		var login object
		if err == nil && status == http.StatusOK {
			err = json.Unmarshal(data, &login)
		}
		p.token = login.str("token")
		if p.token == "" {
			return fmt.Sprintf("%d %s %v", status, data, err), false
		}
		return "", true
	})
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
	p.kill()
	p.boot(t)
}

// object is a decoded JSON response.
type object map[string]any

// at returns the value at a dotted path, or nil.
func (o object) at(path string) any {
	var v any = map[string]any(o)
	for key := range strings.SplitSeq(path, ".") {
		m, ok := v.(map[string]any)
		if !ok {
			return nil
		}
		v = m[key]
	}
	return v
}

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
	status, data, err := p.try(method, path, body)
	if err != nil {
		p.t.Fatalf("%s %s: %v", method, path, err)
	}
	return status, data
}

// try is like call but returns transport errors.
func (p *server) try(method, path, body string) (int, []byte, error) {
	ctx, cancel := context.WithTimeout(context.Background(), wait.Timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, p.url+path, strings.NewReader(body))
	if err != nil {
		return 0, nil, err
	}
	if body != "" {
		req.Header.Set("Content-Type", "application/json")
	}
	if p.token != "" {
		req.Header.Set("Authorization", "Bearer "+p.token)
	}
	res, err := p.client.Do(req)
	if err != nil {
		return 0, nil, err
	}
	defer res.Body.Close()
	data, err := io.ReadAll(res.Body)
	return res.StatusCode, data, err
}

// want sends a request and requires the given status code.
func (p *server) want(status int, method, path, body string) object {
	p.t.Helper()
	got, data := p.call(method, path, body)
	if got != status {
		p.t.Fatalf("%s %s: %d, want %d: %s", method, path, got, status, data)
	}
	if len(data) == 0 {
		return nil
	}
	var o object
	if err := json.Unmarshal(data, &o); err != nil {
		p.t.Fatalf("%s %s: %v: %s", method, path, err, data)
	}
	return o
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
