package bench

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/proctest"
)

// passwordHash is a bcrypt hash of some password.
const passwordHash = "$2a$12$R9h/cIPz0gi.URNNX3kh2OPST9/PgBkqquzi.Ss7KIUgO2t0jWMUW"

// server is a `freehold server` process with TLS, and an administrator's session.
type server struct {
	*proctest.Process
	tb     testing.TB
	url    string
	client *http.Client
	token  string
}

// startServer starts a server with an empty data directory.
func startServer(tb testing.TB, args ...string) *server {
	tb.Helper()
	dir := diskDir(tb)
	certFile, keyFile, roots := selfSigned(tb, dir)
	s := &server{tb: tb, client: &http.Client{Transport: &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: roots}, MaxIdleConnsPerHost: writers, MaxConnsPerHost: writers,
	}}}
	cmd := proctest.ServerCommand(tb, filepath.Join(dir, "data"), "--tls-cert", certFile, "--tls-key", keyFile, "--log-level", "warn")
	cmd.Args = append(cmd.Args, args...)
	cmd.Stderr = os.Stderr
	s.Process = proctest.NewOwner(tb, syscall.SIGTERM).Start(tb, cmd)
	s.url = s.ReadyField("api")
	s.token = s.api().Login("admin", proctest.AdminPassword)
	return s
}

// api returns the administrator's client. Measured requests use TryOpen, which starts no timer.
func (s *server) api() apitest.Client {
	return apitest.Client{T: s.tb, URL: s.url, Token: s.token, HTTP: s.client}
}

func (s *server) post(path string, body []byte, want int, out any) {
	res, err := s.api().TryOpen(context.Background(), http.MethodPost, path, body)
	if err != nil {
		s.tb.Error(err)
		return
	}
	defer res.Body.Close()
	data, err := io.ReadAll(res.Body)
	if err != nil || res.StatusCode != want {
		s.tb.Errorf("POST %s: %s %v %s", path, res.Status, err, data)
		return
	}
	if out != nil {
		if err := json.Unmarshal(data, out); err != nil {
			s.tb.Error(err)
		}
	}
}

// residentMiB returns the server's resident memory.
func (s *server) residentMiB() float64 { return memoryMiB(s.tb, s.PID(), "VmRSS") }

// memoryMiB returns a field of /proc/PID/status.
func memoryMiB(tb testing.TB, pid int, field string) float64 {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		tb.Fatal(err)
	}
	_, rest, _ := strings.Cut(string(status), field+":")
	kib, err := strconv.Atoi(strings.Fields(rest)[0])
	if err != nil {
		tb.Fatal(err)
	}
	return float64(kib) / 1024
}

// cpuTime returns the server's CPU time, which is less sensitive to load than wall time.
func (s *server) cpuTime() time.Duration {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", s.PID()))
	if err != nil {
		s.tb.Fatal(err)
	}
	fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:]))
	const user, system = 14 - 3, 15 - 3 // proc(5) counts from 1, and two fields were skipped
	var ticks int64
	for _, field := range []string{fields[user], fields[system]} {
		n, err := strconv.ParseInt(field, 10, 64)
		if err != nil {
			s.tb.Fatal(err)
		}
		ticks += n
	}
	return time.Duration(ticks) * 10 * time.Millisecond
}

// create creates a 1 KiB user with a precomputed password hash. No controller watches users.
func (s *server) create(i int64) {
	s.post("/api/v1/users", fmt.Appendf(nil, `{"metadata":{"name":"u-%07d","annotations":{"pad":"%s"}},"spec":{"role":"view","passwordHash":"%s"}}`,
		i, strings.Repeat("x", bodySize-200), passwordHash), http.StatusCreated, nil)
}

// BenchmarkHTTPCreates measures durable creates over HTTPS, including authentication and
// validation. Baseline: a TLS echo server.
func BenchmarkHTTPCreates(b *testing.B) {
	for b.Loop() {
		s := startServer(b)
		idle := s.residentMiB()
		var next atomic.Int64
		before := s.cpuTime()
		got := drive(writers, func() { s.create(next.Add(1)) })
		cost := s.cpuTime() - before

		echo := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.WriteHeader(http.StatusCreated)
			_, _ = io.Copy(w, r.Body)
		}))
		echo.StartTLS()
		bare := &server{tb: b, url: echo.URL, client: echo.Client(), token: s.token}
		bare.client.Transport.(*http.Transport).MaxIdleConnsPerHost = writers
		base := drive(writers, func() { bare.create(next.Add(1)) })
		echo.Close()

		got.report(b, "creates")
		b.ReportMetric(float64(cost.Microseconds())/(got.rate*span.Seconds()), "cpu-µs/create")
		b.ReportMetric(got.rate/base.rate, "x-bare-tls")
		b.ReportMetric(idle, "idle-MiB")
	}
}

// BenchmarkServerMemory measures the server's resident memory with 100,000 objects of 1 KiB. Baseline: their bytes.
func BenchmarkServerMemory(b *testing.B) {
	const objects = 100_000
	for b.Loop() {
		s := startServer(b)
		idle := s.residentMiB()
		var next atomic.Int64
		for next.Load() < objects {
			drive(writers, func() {
				if i := next.Add(1); i <= objects {
					s.create(i)
				}
			})
		}
		full := s.residentMiB()
		b.ReportMetric(idle, "idle-MiB")
		b.ReportMetric(full, "full-MiB")
		b.ReportMetric(full*(1<<20)/(objects*bodySize), "x-bytes")
	}
}

func selfSigned(tb testing.TB, dir string) (certFile, keyFile string, roots *x509.CertPool) {
	tb.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		tb.Fatal(err)
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), NotAfter: time.Now().AddDate(1, 0, 0), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		IsCA: true, BasicConstraintsValid: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		tb.Fatal(err)
	}
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		tb.Fatal(err)
	}
	certPEM := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
	certFile, keyFile = filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key")
	for path, data := range map[string][]byte{certFile: certPEM, keyFile: pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER})} {
		if err := os.WriteFile(path, data, 0o600); err != nil {
			tb.Fatal(err)
		}
	}
	roots = x509.NewCertPool()
	roots.AppendCertsFromPEM(certPEM)
	return certFile, keyFile, roots
}
