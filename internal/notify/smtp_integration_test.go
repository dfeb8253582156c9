//go:build integration

package notify_test

import (
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"net/http/httptest"
	"net/mail"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"freehold.dev/freehold/api/meta"
	notifyv1 "freehold.dev/freehold/api/notify"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// mailServer is aiosmtpd. It requires STARTTLS and a login, and stores messages in a Maildir.
type mailServer struct {
	t                       *testing.T
	address, dir, cert, key string
}

// newMailServer returns a server that is not running yet.
func newMailServer(t *testing.T) *mailServer {
	dir := t.TempDir()
	m := &mailServer{t: t, address: "127.0.0.1:" + services.Port(t), dir: dir, cert: filepath.Join(dir, "crt"), key: filepath.Join(dir, "key")}
	source := httptest.NewTLSServer(nil) // its certificate is valid for 127.0.0.1
	source.Close()
	key, err := x509.MarshalPKCS8PrivateKey(source.TLS.Certificates[0].PrivateKey)
	must(t, err)
	must(t, os.WriteFile(m.key, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}), 0o600))
	must(t, os.WriteFile(m.cert, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: source.Certificate().Raw}), 0o600))
	return m
}

// mailHandler accepts mail only from the user ada. The command line of aiosmtpd cannot set a password.
const mailHandler = `
import base64
from aiosmtpd.handlers import Mailbox
from aiosmtpd.smtp import AuthResult

class Handler(Mailbox):
    async def auth_PLAIN(self, server, args):
        return AuthResult(success=base64.b64decode(args[1]) == b"\0ada\0hunter2@home", handled=False)

    async def handle_DATA(self, server, session, envelope):
        if not session.authenticated:
            return "530 Authentication required"
        return await super().handle_DATA(server, session, envelope)
`

func (m *mailServer) start() {
	must(m.t, os.WriteFile(filepath.Join(m.dir, "login.py"), []byte(mailHandler), 0o600))
	cmd := exec.Command(proctest.Tool(m.t, "aiosmtpd"), "--nosetuid", "--listen", m.address,
		"--tlscert", m.cert, "--tlskey", m.key, "--class", "login.Handler", filepath.Join(m.dir, "mail"))
	cmd.Env = append(os.Environ(), "PYTHONPATH="+m.dir)
	proctest.Start(m.t, cmd)
	wait.NoError(m.t, "the mail server listens", func() error {
		conn, err := net.Dial("tcp", m.address)
		if err != nil {
			return err
		}
		return conn.Close()
	})
}

func (m *mailServer) url() string {
	return "smtp://ada:hunter2%40home@" + m.address + "/?from=freehold@example.com&to=hunter2@example.com&requirestarttls=yes"
}

// subjects returns the sorted subjects of the messages that have arrived.
func (m *mailServer) subjects() (subjects []string) {
	files, _ := filepath.Glob(filepath.Join(m.dir, "mail", "new", "*"))
	for _, file := range files {
		data, err := os.ReadFile(file)
		must(m.t, err)
		message, err := mail.ReadMessage(strings.NewReader(string(data)))
		must(m.t, err)
		if message.Header.Get("X-RcptTo") != "hunter2@example.com" || !strings.Contains(string(data), "Sent by Freehold on") {
			m.t.Errorf("got the message:\n%s", data)
		}
		subjects = append(subjects, strings.TrimPrefix(message.Header.Get("Subject"), "Freehold: "))
	}
	slices.Sort(subjects)
	return subjects
}

// server is a process of the server that trusts a mail server.
type server struct {
	*proctest.Process
	t     *testing.T
	admin *client.Client
}

func startServer(t *testing.T, m *mailServer, dir string, args ...string) *server {
	cmd := proctest.ServerCommand(t, dir, args...)
	cmd.Env = append(cmd.Env, "SSL_CERT_FILE="+m.cert)
	p := proctest.Start(t, cmd)
	c, err := client.New(client.Config{Server: p.ReadyField("api"), Fingerprint: p.ReadyField("fingerprint")})
	must(t, err)
	session, err := c.Login(t.Context(), "admin", proctest.AdminPassword)
	must(t, err)
	return &server{Process: p, t: t, admin: c.WithToken(session.Token)}
}

func (s *server) createChannel(name, url string) {
	in := &notifyv1.NotificationChannel{Metadata: meta.Metadata{Name: name}, Spec: notifyv1.NotificationChannelSpec{URL: url}}
	_, err := client.NotificationChannels(s.admin).Create(s.t.Context(), in)
	must(s.t, err)
}

func TestEmail(t *testing.T) {
	m, dir := newMailServer(t), t.TempDir()
	s := startServer(t, m, dir)
	fails := func(name, cause string) {
		t.Helper()
		got := fmt.Sprint(s.admin.TestNotificationChannel(t.Context(), name))
		if !strings.Contains(got, cause) || strings.Contains(got, "hunter2") {
			t.Errorf("testing %s: got %q, want %q and no secret", name, got, cause)
		}
	}
	s.createChannel("mail", m.url())
	fails("mail", "connection refused")
	m.start()
	s.createChannel("plain", strings.Replace(m.url(), "requirestarttls=yes", "starttls=no&auth=none", 1))
	fails("plain", "530")
	s.createChannel("login", strings.Replace(m.url(), "%40home", "", 1))
	fails("login", "535")
	s.createChannel("misnamed", strings.Replace(m.url(), "127.0.0.1", "localhost", 1))
	fails("misnamed", "certificate")
	must(t, s.admin.TestNotificationChannel(t.Context(), "mail"))
	if got := m.subjects(); !slices.Equal(got, []string{"test message"}) {
		t.Errorf("got the messages %q", got)
	}

	s.Kill()
	files, _ := filepath.Glob(filepath.Join(dir, "*.db*"))
	stored := s.Output()
	for _, file := range files {
		data, err := os.ReadFile(file)
		must(t, err)
		stored += string(data)
	}
	if len(files) == 0 || strings.Contains(stored, "hunter2") {
		t.Errorf("the URL is in the log or in %q", files)
	}
}
