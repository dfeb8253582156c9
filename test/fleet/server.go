package fleet

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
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
)

const (
	password = "only for a simulated fleet"
	// passwordHash is a placeholder; the operators authenticate with tokens.
	passwordHash = "$2a$12$R9h/cIPz0gi.URNNX3kh2OPST9/PgBkqquzi.Ss7KIUgO2t0jWMUW"
	host         = "freehold.test"
	base         = "https://" + host
)

// Server is a `freehold server` process with TLS. Its clients follow port changes across restarts.
type Server struct {
	tb      testing.TB
	bin     string
	dir     string
	cmd     *exec.Cmd
	address atomic.Pointer[string]
	tls     *tls.Config
}

// StartServer runs bin with an empty data directory until the test ends. The directory is created
// in the working directory, because the temporary directory may be in memory.
func StartServer(tb testing.TB, bin string) *Server {
	tb.Helper()
	dir, err := os.MkdirTemp(".", "fleet-*.test")
	if err != nil {
		tb.Fatal(err)
	}
	s := &Server{tb: tb, bin: bin, dir: dir}
	s.tls = s.setUpTLS()
	tb.Cleanup(func() {
		s.stop(syscall.SIGTERM)
		_ = os.RemoveAll(dir)
	})
	s.Start()
	return s
}

// Start starts the server on its existing data and waits until it is ready.
func (s *Server) Start() {
	s.tb.Helper()
	s.cmd = exec.CommandContext(context.Background(), s.bin, "server", "--data", s.data(), "--listen", "127.0.0.1:0",
		"--tls-cert", s.certFile(), "--tls-key", s.keyFile(), "--log-level", "warn")
	s.cmd.Env = append(os.Environ(), "FREEHOLD_ADMIN_PASSWORD="+password)
	s.cmd.Stderr = os.Stderr
	out, err := s.cmd.StdoutPipe()
	if err != nil {
		s.tb.Fatal(err)
	}
	if err := s.cmd.Start(); err != nil {
		s.tb.Fatal(err)
	}
	line, err := bufio.NewReader(out).ReadString('\n')
	if err != nil {
		s.tb.Fatalf("wait for server: %v", err)
	}
	for word := range strings.FieldsSeq(line) {
		if api, ok := strings.CutPrefix(word, "api="); ok {
			u, err := url.Parse(api)
			if err != nil {
				s.tb.Fatal(err)
			}
			s.address.Store(&u.Host)
		}
	}
}

// Kill stops the server with SIGKILL.
func (s *Server) Kill() { s.stop(syscall.SIGKILL) }

func (s *Server) stop(by os.Signal) {
	if s.cmd == nil {
		return
	}
	_ = s.cmd.Process.Signal(by)
	_ = s.cmd.Wait()
	s.cmd = nil
}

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
	proc, err := procfs.NewProc(s.cmd.Process.Pid)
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
	session, err := anonymous.Login(ctx, "admin", password)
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
