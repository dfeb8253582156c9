//go:build integration && soak

//soak:part environments

package test

import (
	"encoding/json"
	"errors"
	"io/fs"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// nobody runs the binaries if the test is root, which would bypass file modes.
const nobody = 65534

// site runs the binaries with every path, including their own, relative to the working directory.
type site struct {
	*pathtest.Site
	t *testing.T
}

// copyBinaries copies the binaries to a directory that any user can read.
func copyBinaries(t *testing.T) string {
	t.Helper()
	dir := pathtest.TempDir(t)
	args := []string{"-m", "755", "-t", dir}
	for _, name := range []string{"freehold", "freehold-agent", "talosim", "terraform-provider-talos"} {
		args = append(args, proctest.Binary(t, name))
	}
	pathtest.Must(t, exec.Command("install", args...).Run(),
		exec.Command("install", "-m", "755", proctest.Tool(t, "tofu"), filepath.Join(dir, "tofu")).Run())
	return dir
}

func newSite(t *testing.T, e pathtest.Environment, binaries string) *site {
	t.Helper()
	s := &site{e.Create(t), t}
	for _, name := range []string{"", "sub", "bin", "installed", "mirror", "tmp", "vault", "home", "home/.config", "home/.config/freehold"} {
		pathtest.Must(t, os.MkdirAll(s.Abs(name), 0o700))
		s.own(name)
	}
	for _, name := range []string{"freehold", "freehold-agent", "talosim", "terraform-provider-talos", "tofu"} {
		pathtest.Must(t, os.Link(filepath.Join(binaries, name), s.Abs("installed/"+name)), os.Symlink("../installed/"+name, s.Abs("bin/"+name)))
	}
	return s
}

func (s *site) own(name string) {
	s.t.Helper()
	if os.Geteuid() == 0 {
		pathtest.Must(s.t, os.Chown(s.Abs(name), nobody, nobody))
	}
}

func (s *site) write(name, text string) {
	s.t.Helper()
	pathtest.Must(s.t, os.WriteFile(s.Abs(name), []byte(text), 0o700))
	s.own(name)
}

// link replaces a file, which need not exist, with a link into the vault. It checks at the end of
// the test that the link is intact and that its target exists.
func (s *site) link(name string) {
	s.t.Helper()
	target := s.Abs("vault/" + filepath.Base(name))
	if err := os.Rename(s.Abs(name), target); !errors.Is(err, fs.ErrNotExist) {
		pathtest.Must(s.t, err)
	}
	relative, err := filepath.Rel(filepath.Dir(s.Abs(name)), target)
	pathtest.Must(s.t, err, os.Symlink(relative, s.Abs(name)))
	s.t.Cleanup(func() {
		if got, err := filepath.EvalSymlinks(s.Abs(name)); got != target {
			s.t.Errorf("%s resolves to %q, %v; want %s", name, got, err, target)
		}
	})
}

func (s *site) command(env []string, argv ...string) *exec.Cmd {
	cmd := s.Command(argv...)
	cmd.Env = slices.DeleteFunc(cmd.Env, func(v string) bool { return strings.HasPrefix(v, "FREEHOLD_") || strings.HasPrefix(v, "XDG_") })
	cmd.Env = append(cmd.Env, "PATH="+s.Rel("bin")+":/usr/bin:/bin", "HOME="+s.Rel("home"), "TMPDIR="+s.Rel("tmp"),
		"FREEHOLD_NATS_LISTEN=127.0.0.1:0", "FREEHOLD_ADMIN_PASSWORD="+proctest.AdminPassword)
	cmd.Env = append(cmd.Env, env...)
	if os.Geteuid() == 0 {
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: nobody, Gid: nobody}}
	}
	return cmd
}

// run runs a command that must succeed. Its standard input is the administrator's password.
func (s *site) run(env []string, argv ...string) string {
	s.t.Helper()
	cmd := s.command(env, argv...)
	cmd.Stdin = strings.NewReader(proctest.AdminPassword)
	return proctest.Run(s.t, cmd)
}

// start starts a daemon and waits for its ready line.
func (s *site) start(env []string, argv ...string) *proctest.Process {
	s.t.Helper()
	p := proctest.Start(s.t, s.command(env, argv...))
	p.ReadyLine()
	return p
}

// serve starts a server whose data directory has the given name, and logs in.
func (s *site) serve(name string, env []string, argv ...string) *server {
	s.t.Helper()
	env = append(env, "FREEHOLD_LISTEN=127.0.0.1:0", "FREEHOLD_APPLY_DEBOUNCE=100ms", "FREEHOLD_CHANGE_SETTLE=1s")
	p := &server{dir: s.Abs(name), Process: s.start(env, argv...)}
	if !strings.Contains(p.ReadyLine(), "  data="+p.dir+"  ") {
		s.t.Fatalf("the ready line does not have the data directory %s: %s", p.dir, p.ReadyLine())
	}
	p.connect(s.t)
	return p
}

// elsewhere returns the site as seen from another working directory.
func (s *site) elsewhere() *site {
	other := *s.Site
	other.Cwd, other.Prefix = s.Dir+"/home/.config", "../../"
	return &site{&other, s.t}
}

// hint returns a command line for the shell command that follows label in out.
func (s *site) hint(out, label string) []string {
	s.t.Helper()
	_, command, ok := strings.Cut(out, label)
	if !ok {
		s.t.Fatalf("no %q in: %s", label, out)
	}
	return []string{"sh", "-c", "exec " + command}
}

func (s *site) checkPrivate(names ...string) {
	s.t.Helper()
	for _, name := range names {
		s.CheckModes(s.t, name, func(info fs.FileInfo) fs.FileMode {
			if strings.HasSuffix(info.Name(), ".crt") {
				return 0o022
			}
			return 0o077
		})
	}
}

func TestEnvironments(t *testing.T) {
	t.Parallel()
	binaries := copyBinaries(t)
	for _, e := range pathtest.Environments {
		t.Run(e.Name, func(t *testing.T) {
			t.Parallel()
			s := newSite(t, e, binaries)
			s.serveProvider()
			p := s.createTenant()
			s.useClient(p)
			s.runStream(p)
			s.backUpAndRestore(p)
			s.checkPrivate("data", "machines", "node", "restored", "vault", "home", "tmp")
		})
	}
	t.Run("dev", func(t *testing.T) {
		t.Parallel()
		s := newSite(t, pathtest.Environments[1], binaries)
		dev := s.start(nil, s.Rel("bin/freehold"), "dev", "--data", s.Rel("rel"), "--listen", "127.0.0.1:0",
			"--machines", "1", "--machine-timing", "fast", "--apply-debounce", "100ms")
		s.elsewhere().run(nil, "freehold", "create", "tenant", "prod", "--control-planes", "1", "--workers", "0", "--wait", "--timeout", "2m")
		s.checkPrivate("rel", "home")
		dev.Terminate()
	})
	t.Run("demo", func(t *testing.T) {
		t.Parallel()
		s := newSite(t, pathtest.Environments[2], binaries)
		s.run(nil, "freehold", "demo", "--control-planes", "1", "--workers", "0")
		if left, err := os.ReadDir(s.Abs("tmp")); err != nil || len(left) > 0 {
			t.Errorf("temporary files after the demo: %v, %v", left, err)
		}
	})
}

// serveProvider starts the standalone provider as OpenTofu does, and connects to it.
func (s *site) serveProvider() {
	t := s.t
	p := s.start([]string{"TF_PLUGIN_MAGIC_COOKIE=d602bf8f470bc67ca7faa0386276bbdd4330efaf76d1a219cb4d6991ca9872b2"}, "terraform-provider-talos")
	defer p.Kill()
	fields := strings.Split(p.ReadyLine(), "|")
	if len(fields) < 4 {
		t.Fatalf("the provider's handshake: %s", p.ReadyLine())
	}
	defer os.Remove(fields[3])
	conn, err := net.Dial("unix", fields[3])
	pathtest.Must(t, err)
	defer conn.Close()
	if info, err := os.Stat(fields[3]); err != nil || info.Mode()&0o077 != 0 {
		t.Errorf("the provider's socket: %v, %v", info, err)
	}
}

// createTenant creates a tenant. The server is configured by flags, then by the environment,
// and after a crash during the apply by a file.
func (s *site) createTenant() *server {
	t := s.t
	var sim struct{ Machines []simMachine }
	ready := s.start(nil, "talosim", "--machines", "1", "--timing", "fast", "--dir", s.Rel("machines/")).ReadyLine()
	pathtest.Must(t, json.Unmarshal([]byte(ready), &sim))
	s.write("defaults.yaml", "{}")

	p := s.serve("data", nil, s.Rel("bin/freehold"), "server", "--data", s.Rel("data/"), "--provider-mirror", s.Rel("mirror"))
	p.register(t, []string{sim.Machines[0].Address})
	p.Terminate()
	for _, name := range []string{"freehold.db", "root.key", "tls.key", "tls.crt"} {
		s.link("data/" + name)
	}
	pathtest.Must(t, os.Remove(s.Abs("vault/tls.crt"))) // The server writes the key and a new certificate.

	p = s.serve("data", []string{"FREEHOLD_DATA=" + s.Rel("data"), "FREEHOLD_PROVIDER_DEFAULTS=" + s.Rel("defaults.yaml")}, "freehold", "server")
	p.create(t, "prod", 1, 0)
	wait.Until(t, "the first apply", func() ([]apply, bool) {
		applies := p.applies(t, "prod")
		return applies, len(applies) > 0
	})
	p.Kill()

	pathtest.Must(t, os.Symlink("data", s.Abs("alias")))
	s.write("server.yaml", object{"data": s.Rel("alias"), "tofu": s.Rel("bin/tofu"), "provider-mirror": s.Rel("mirror/")}.json())
	p = s.serve("data", []string{"PATH=/nowhere"}, s.Rel("bin/freehold"), "server", "--config", s.Rel("server.yaml"))
	p.untilActive(t, "prod", 1)
	return p
}

// useClient logs in, and uses the saved context from another directory.
func (s *site) useClient(p *server) {
	for _, name := range []string{"home/.config/freehold/config.yaml", "kubeconfig", "talosconfig"} {
		s.link(name)
	}
	s.run(nil, "freehold", "login", p.url, "--username", "admin", "--password-stdin", "--certificate-authority", s.Rel("data/tls.crt"))
	s.elsewhere().run(nil, "freehold", "get", "tenant", "prod")
	s.run([]string{"KUBECONFIG=" + s.Rel("kubeconfig")}, "freehold", "kubeconfig", "prod", "--merge")
	s.run(nil, "freehold", "talosconfig", "prod", "--file", s.Rel("talosconfig"))
	s.write("sub/tenant.yaml", s.run(nil, "freehold", "get", "tenant", "prod", "-o", "yaml"))
	s.run(nil, "freehold", "diff", "-f", s.Rel("sub"))
}

// runStream enrolls a node, starts its agent from another directory, and runs a process on it.
func (s *site) runStream(p *server) {
	t := s.t
	token := p.want(http.StatusCreated, "POST", "/api/v1/nodes", `{"node_id":"n"}`).str("enrollment_token")
	out := s.run([]string{"FREEHOLD_AGENT_DATA=" + s.Rel("node")}, "freehold-agent", "enroll",
		"--server", p.url, "--node", "n", "--token", token, "--certificate-authority", s.Rel("data/tls.crt"))
	agent := proctest.Start(t, s.elsewhere().command(nil, s.hint(out, "start it with: ")...))

	s.write("bin/greet", "#!/bin/sh\nmkdir \"$HOME/../output\" && echo hello | tee \"$HOME/../output/file\"\nexec sleep 100000\n")
	command := "greet"
	if strings.Contains(s.Root, ":") { // PATH cannot contain the directory.
		command = s.Abs("bin/greet")
	}
	version := p.publish(t, "process", object{"command": command, "workdir": "/", "ready_after": "10ms"}.json())
	p.setDesiredState("n", "greet", "running", version)
	p.untilInSync(t, "n", "greet", 1)
	wait.Until(t, "the stream's output", func() ([]byte, bool) {
		data, _ := os.ReadFile(s.Abs("output/file"))
		return data, string(data) == "hello\n"
	})
	if out := s.run(nil, "freehold-agent", "status", "--data", s.Rel("node")); !strings.Contains(out, "running since") {
		t.Errorf("status: %s", out)
	}
	s.CheckModes(t, "output", func(fs.FileInfo) fs.FileMode { return 0o022 })
	s.checkPrivate("node") // including the socket
	agent.Terminate()
}

// backUpAndRestore replaces the server with a restored one, started from another directory.
func (s *site) backUpAndRestore(p *server) {
	t := s.t
	s.link("backup")
	s.run(nil, "freehold", "backup", s.Rel("backup"), "--data", s.Rel("alias"))
	s.checkPrivate("data", "vault") // including the write-ahead log
	p.Terminate()
	s.run(nil, "freehold", "reset-password", "--data", s.Rel("alias"))
	out := s.run(nil, "freehold", "restore", s.Rel("backup"), "--data", s.Rel("restored/data"))
	p = s.elsewhere().serve("restored/data", nil, s.hint(out, "Start the server: ")...)
	p.untilActive(t, "prod", 1)
	p.want(http.StatusOK, "DELETE", "/api/v1/tenants/prod", "")
	p.untilGone(t, "prod")
	p.Terminate()
}
