package fleet

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/procfs"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/testkit/proctest"
)

const (
	// passwordHash is a placeholder; the operators authenticate with tokens.
	passwordHash = "$2a$12$R9h/cIPz0gi.URNNX3kh2OPST9/PgBkqquzi.Ss7KIUgO2t0jWMUW"
	host         = "freehold.test"
	base         = "https://" + host
)

// Server is a `freehold server` process with TLS. Its clients follow port changes across restarts.
type Server struct {
	tb      testing.TB
	dir     string
	owner   *proctest.Owner
	process *proctest.Process
	address atomic.Pointer[string]
	tls     *tls.Config
}

// StartServer runs a server with an empty data directory until the test ends. The directory is
// created in the working directory, because the temporary directory may be in memory.
func StartServer(tb testing.TB) *Server {
	tb.Helper()
	dir, err := os.MkdirTemp(".", "fleet-*.test")
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { _ = os.RemoveAll(dir) })
	s := &Server{tb: tb, dir: dir, owner: proctest.NewOwner(tb, syscall.SIGTERM)}
	s.tls = s.setUpTLS()
	s.Start()
	return s
}

// Start starts the server on its existing data and waits until it is ready.
func (s *Server) Start() {
	s.tb.Helper()
	cmd := proctest.ServerCommand(s.tb, s.data(), "--tls-cert", s.certFile(), "--tls-key", s.keyFile(), "--log-level", "warn")
	cmd.Stderr = os.Stderr // A log file would count toward WrittenKiB.
	s.process = s.owner.Start(s.tb, cmd)
	address := strings.TrimPrefix(s.process.ReadyField("api"), "https://")
	s.address.Store(&address)
}

// Kill stops the server with SIGKILL.
func (s *Server) Kill() { s.process.Kill() }

// ResidentMiB returns the server's resident memory.
func (s *Server) ResidentMiB() float64 {
	return float64(readProc(s, procfs.Proc.Stat).ResidentMemory()) / (1 << 20)
}

// WrittenKiB returns how much the server has written to disk since it started.
func (s *Server) WrittenKiB() float64 { return float64(readProc(s, procfs.Proc.IO).WriteBytes) / 1024 }

// CPU returns the server's user and system CPU time.
func (s *Server) CPU() time.Duration {
	return time.Duration(readProc(s, procfs.Proc.Stat).CPUTime() * float64(time.Second))
}

func readProc[T any](s *Server, read func(procfs.Proc) (T, error)) T {
	proc, err := procfs.NewProc(s.process.PID())
	if err != nil {
		s.tb.Fatal(err)
	}
	v, err := read(proc)
	if err != nil {
		s.tb.Fatal(err)
	}
	return v
}

// Footprint returns a string that changes whenever the store's files are written.
func (s *Server) Footprint() string {
	files, err := filepath.Glob(filepath.Join(s.data(), "*.db*"))
	if err != nil || len(files) == 0 {
		s.tb.Fatalf("the store has no files: %v", err)
	}
	var b strings.Builder
	for _, f := range files {
		info, err := os.Stat(f)
		if err != nil {
			s.tb.Fatal(err)
		}
		if !strings.HasSuffix(f, "-shm") { // readers also modify the -shm file
			fmt.Fprintln(&b, filepath.Base(f), info.Size(), info.ModTime().UnixNano())
		}
	}
	return b.String()
}

func (s *Server) data() string     { return filepath.Join(s.dir, "data") }
func (s *Server) certFile() string { return filepath.Join(s.dir, "tls.crt") }
func (s *Server) keyFile() string  { return filepath.Join(s.dir, "tls.key") }

// transport returns a transport that dials the server's current address.
func (s *Server) transport() *http.Transport {
	dialer := &net.Dialer{Timeout: 10 * time.Second}
	return &http.Transport{
		DialContext: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return dialer.DialContext(ctx, network, *s.address.Load())
		},
		TLSClientConfig: s.tls.Clone(), DisableCompression: true, TLSHandshakeTimeout: time.Minute,
	}
}

// Operators creates n users with the edit role and returns a client for each.
func (s *Server) Operators(ctx context.Context, n int) []client.Hub {
	s.tb.Helper()
	admin := s.Admin(ctx)
	operators := make([]client.Hub, n)
	for i := range operators {
		name := fmt.Sprintf("operator-%d", i)
		user := &identityv1.User{Metadata: meta.Metadata{Name: name}, Spec: identityv1.UserSpec{Role: "edit", PasswordHash: passwordHash}}
		if _, err := client.Users(admin).Create(ctx, user); err != nil {
			s.tb.Fatal(err)
		}
		token, err := admin.CreateToken(ctx, name, &identityv1.APIToken{Metadata: meta.Metadata{Name: name}})
		if err != nil {
			s.tb.Fatal(err)
		}
		operators[i] = admin.WithToken(token.Token).Hub()
	}
	return operators
}

// Admin returns a client that is logged in as the administrator.
func (s *Server) Admin(ctx context.Context) *client.Client {
	s.tb.Helper()
	t := s.transport()
	t.MaxIdleConnsPerHost, t.MaxConnsPerHost = 64, 64
	anonymous, err := client.New(client.Config{Server: base, HTTPClient: &http.Client{Transport: t}, Timeout: time.Minute})
	if err != nil {
		s.tb.Fatal(err)
	}
	session, err := anonymous.Login(ctx, "admin", proctest.AdminPassword)
	if err != nil {
		s.tb.Fatal(err)
	}
	return anonymous.WithToken(session.Token)
}

// setUpTLS writes the server's certificate and returns a client configuration that trusts it.
func (s *Server) setUpTLS() *tls.Config {
	s.tb.Helper()
	ca, err := pki.NewCA(host, time.Now())
	if err != nil {
		s.tb.Fatal(err)
	}
	pair, err := ca.Issue(pki.Subject{Name: host, Role: pki.Node, Hosts: []string{host}}, time.Now())
	if err != nil {
		s.tb.Fatal(err)
	}
	for path, data := range map[string][]byte{s.certFile(): pair.Certificate, s.keyFile(): pair.Key} {
		if err := os.WriteFile(path, data, 0o600); err != nil {
			s.tb.Fatal(err)
		}
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pair.Certificate)
	return &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12}
}
