//go:build integration

package atlas

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/server"
	devsandbox "freehold.dev/freehold/internal/server/sandbox"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

// installation is three replicas behind nginx, with PostgreSQL, a NATS cluster and two VM hosts. Its
// sandbox has no process, but runs the CLI and reaches the guests.
type installation struct {
	sandbox
	db       *services.Database
	nats     []*services.Server
	replicas []*replica
	// url is that of nginx.
	url, token string
	http       *http.Client
}

type replica struct {
	*proctest.Process
	url, dir  string
	args, env []string
	link      *services.Proxy
	owner     *proctest.Owner
}

// tofuWrapper records two applies of one tenant, whose UID names the directory above, in "twice".
// While "hold" exists, it delays the applies that configure machines, and says so in "held".
const tofuWrapper = `#!/bin/sh
if [ "$1" = apply ]; then
	exec 9>"%[1]s/$(basename "$(dirname "$PWD")").lock"
	flock -n 9 || echo "$PWD" >>%[1]s/twice
	while grep -q talos_machine_configuration_apply main.tf.json && [ -e %[1]s/hold ]; do
		echo >%[1]s/held
		sleep 0.1 9>&-
	done
fi
exec %[2]s "$@"
`

func startInstallation(t *testing.T) *installation {
	transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	t.Cleanup(transport.CloseIdleConnections)
	in := &installation{
		sandbox: sandbox{t, &shared{dir: t.TempDir()}},
		db:      services.Postgres(t), nats: services.NATSCluster(t, 3), http: &http.Client{Transport: transport},
	}
	in.must(os.WriteFile(in.path("tofu"), fmt.Appendf(nil, tofuWrapper, in.dir, proctest.Tool(in, "tofu")), 0o700))
	key := make([]byte, 32)
	rand.Read(key)
	for i := range 3 {
		address := "127.0.0.1:" + services.Port(t)
		r := &replica{url: "https://" + address, dir: in.path(fmt.Sprint("replica", i)), link: services.NewProxy(t, in.db.Address, 0)}
		r.args = []string{
			"--listen", address, "--peer-listen", "127.0.0.1:0", "--trusted-proxies", "127.0.0.1",
			"--blob-dir", in.path("blobs"), "--nats-url", in.natsURL(), "--tofu", in.path("tofu"), "--apply-debounce", "100ms", "--change-settle", "1s",
		}
		r.env = []string{
			"FREEHOLD_DATABASE_URL=postgres://freehold@" + r.link.Address + "/postgres?sslmode=disable",
			"FREEHOLD_ROOT_KEY=" + base64.StdEncoding.EncodeToString(key), "XDG_CONFIG_HOME=" + in.getenv("XDG_CONFIG_HOME"),
		}
		r.owner = proctest.NewOwner(t, syscall.SIGKILL)
		in.replicas = append(in.replicas, r)
		in.launch(r) // all find the database empty
	}
	fingerprints := map[string]bool{}
	for _, r := range in.replicas {
		fingerprints[r.ReadyField("fingerprint")] = true
	}
	if len(fingerprints) != 1 || fingerprints[""] {
		t.Fatalf("want one TLS identity, got %v", fingerprints)
	}
	in.startNginx()

	var session struct{ Token string }
	in.must(in.call(in.url, "POST", "/api/v1/auth/login", `{"username":"admin","password":"`+proctest.AdminPassword+`"}`, &session))
	in.token = session.Token
	t.Setenv("FREEHOLD_SERVER", in.url)
	t.Setenv("FREEHOLD_TOKEN", in.token)
	var err error
	in.client, err = client.New(client.Config{Server: in.url, Token: in.token})
	in.must(err)
	in.startHosts()
	return in
}

func (in *installation) path(name string) string { return filepath.Join(in.dir, name) }

func (in *installation) natsURL() string {
	return in.nats[0].Address + "," + in.nats[1].Address + "," + in.nats[2].Address
}

func (in *installation) launch(r *replica) {
	in.Helper()
	cmd := proctest.ServerCommand(in, r.dir, r.args...)
	cmd.Env = append(cmd.Env, r.env...)
	r.Process = r.owner.Start(in, cmd)
}

// startNginx balances the replicas with the configuration from the how-to, without TLS for clients.
func (in *installation) startNginx() {
	page, err := os.ReadFile("../../docs/how-to/run-replicas.md")
	in.must(err)
	address, dir := "127.0.0.1:"+services.Port(in), in.TempDir()
	block := regexp.MustCompile("(?s)```nginx\n(.*?)```").FindSubmatch(page)[1]
	block = regexp.MustCompile(`ssl_certificate.*\n`).ReplaceAll(block, nil)
	replace := []string{"443 ssl http2", address}
	for i, r := range in.replicas {
		replace = append(replace, fmt.Sprintf("10.0.0.%d:8080", 11+i), strings.TrimPrefix(r.url, "https://"))
	}
	config := "daemon off; user root; pid nginx.pid; events {} http { access_log off;\n"
	for _, kind := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
		config += kind + "_temp_path temp;\n"
	}
	in.must(os.WriteFile(filepath.Join(dir, "nginx.conf"), []byte(config+strings.NewReplacer(replace...).Replace(string(block))+"}"), 0o600))
	cmd := exec.Command(proctest.Tool(in, "nginx"), "-p", dir, "-c", "nginx.conf", "-e", "stderr")
	proctest.NewOwner(in, syscall.SIGTERM).Start(in, cmd) // SIGKILL would leave the worker running.
	in.url = "http://" + address
	wait.NoError(in, "nginx serves", func() error { return in.call(in.url, "GET", "/readyz", "", nil) })
}

func (in *installation) startHosts() {
	in.Setenv("PATH", proctest.BinDir(in)+":"+os.Getenv("PATH"))
	target, _ := url.Parse(in.url)
	config := devsandbox.Config{
		Server: server.Config{Data: server.DataDir(in.path("data"))}, Hosts: len(hosts),
		Guest: proctest.Tool(in, "guest"), TalosimGuest: proctest.Tool(in, "talosim-guest"),
	}
	ready, stopped := make(chan error, 2), make(chan struct{})
	go func() {
		defer close(stopped)
		ready <- devsandbox.RunHosts(in.Context(), config, in.client, httputil.NewSingleHostReverseProxy(target), func(context.Context) error {
			ready <- nil
			return nil
		})
	}()
	in.Cleanup(func() { <-stopped })
	in.must(wait.Receive(in, "the hosts are ready", ready))
	in.freehold("wait host/h1 host/h2 --for=ready")
}

// statusError is a response other than 2xx.
type statusError struct {
	code int
	body string
}

func (e *statusError) Error() string { return fmt.Sprint(e.code, " ", e.body) }

func (in *installation) open(ctx context.Context, base, method, path, body string) (io.ReadCloser, error) {
	contentType := "application/json"
	if method == "PATCH" && !strings.HasPrefix(path, "/api/v1/nodes/") {
		contentType = apitest.MergePatch
	}
	api := apitest.Client{T: in, URL: base, Token: in.token, HTTP: in.http}
	res, err := api.TryOpen(ctx, method, path, body, "Content-Type", contentType)
	if err != nil {
		return nil, err
	}
	if res.StatusCode/100 != 2 {
		defer res.Body.Close()
		text, _ := io.ReadAll(res.Body)
		return nil, &statusError{res.StatusCode, string(text)}
	}
	return res.Body, nil
}

// call sends one request, without retries. out is a *string for the text, or a target for JSON.
func (in *installation) call(base, method, path, body string, out any) error {
	ctx, cancel := context.WithTimeout(in.Context(), 20*time.Second)
	defer cancel()
	res, err := in.open(ctx, base, method, path, body)
	if err != nil {
		return err
	}
	defer res.Close()
	data, err := io.ReadAll(res)
	if text, ok := out.(*string); ok {
		*text = string(data)
	} else if err == nil && out != nil {
		err = json.NewDecoder(bytes.NewReader(data)).Decode(out)
	}
	return err
}

// leader waits until exactly one of the replicas other than except leads.
func (in *installation) leader(except *replica) *replica {
	in.Helper()
	var leaders []*replica
	wait.Until(in, "one leader", func() (int, bool) {
		leaders = nil
		for _, r := range in.replicas {
			var metrics string
			if r != except && in.call(r.url, "GET", "/metrics", "", &metrics) == nil && strings.Contains(metrics, "\nfreehold_leader 1\n") {
				leaders = append(leaders, r)
			}
		}
		return len(leaders), len(leaders) == 1
	})
	return leaders[0]
}
