package membership

import (
	"bytes"
	"context"
	"encoding/json"
	"encoding/pem"
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/metal/outbound"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Fatalf("error = %v, want one with %q", err, text)
	}
}

// server signs requests for the first key that it sees.
type server struct {
	*httptest.Server

	mu           sync.Mutex
	ca           *pki.CA
	key          string
	loseResponse bool
	// issuedAt is the start of the validity of certificates.
	issuedAt time.Time
	// others are the CAs to trust besides ca.
	others pki.Bundle
	// endorsements is sent to hosts. proof is the last one that a host has sent.
	endorsements, proof string
}

func newServer(t *testing.T) *server {
	s := &server{issuedAt: time.Now()}
	s.replaceCA(t)
	s.Server = httptest.NewUnstartedServer(s)
	s.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
	s.StartTLS()
	t.Cleanup(s.Close)
	return s
}

func (s *server) set(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

func (s *server) replaceCA(t *testing.T) {
	ca, err := pki.NewCA("region", time.Now())
	check(t, err)
	s.set(func() { s.ca = ca })
}

func (s *server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var in atlasv1.RenewRequest // a join has the same CSR field
	_ = json.NewDecoder(r.Body).Decode(&in)
	csr, err := pki.ParseCSR([]byte(in.CSR))
	if err != nil || s.key != "" && s.key != csr.Fingerprint {
		w.WriteHeader(http.StatusForbidden)
		_ = json.NewEncoder(w).Encode(meta.Failure{Reason: "Forbidden", Message: "unknown key"})
		return
	}
	s.key = csr.Fingerprint
	s.proof = in.Endorsement
	if s.loseResponse {
		s.loseResponse = false
		panic(http.ErrAbortHandler)
	}
	certificate, _ := s.ca.Sign(csr.PublicKey, pki.Subject{Name: csr.Name, Role: pki.Node}, s.issuedAt)
	cas := append(pki.Bundle{s.ca.X509()}, s.others...)
	_ = json.NewEncoder(w).Encode(atlasv1.Certificates{Certificate: string(certificate), CA: string(cas.PEM()), Endorsements: s.endorsements})
}

func (s *server) request() Request {
	return Request{Name: "h1", Token: "t", Fingerprint: pki.Fingerprint(s.Certificate()), Registration: atlasv1.Registration{ServerURL: s.URL + "/"}}
}

func TestInterruptedJoinIsRepeatedWithTheSameKey(t *testing.T) {
	s, d := newServer(t), In(t.TempDir())
	s.set(func() { s.loseResponse = true })
	_, err := d.Join(t.Context(), s.request())
	wantError(t, err, "EOF")
	if m, err := d.Load(); m != nil || err != nil {
		t.Fatalf("membership after a failed join = %v, %v", m, err)
	}
	m, err := d.Join(t.Context(), s.request())
	check(t, err)
	if r := m.Registration; r.Address.String() != "127.0.0.1" || r.ServerURL != s.URL {
		t.Errorf("registration = %+v", r)
	}
	_, err = pki.Load(d.Files())
	check(t, err)
}

func TestServerTrust(t *testing.T) {
	s, d := newServer(t), In(t.TempDir())
	r := s.request()
	r.Fingerprint = strings.Repeat("0", 64)
	_, err := d.Join(t.Context(), r)
	wantError(t, err, "check --server and --fingerprint")
	r.Fingerprint = ""
	_, err = d.Join(t.Context(), r)
	wantError(t, err, "set --fingerprint")

	r.CAFile = filepath.Join(t.TempDir(), "ca.crt")
	check(t, os.WriteFile(r.CAFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw}), 0o600))
	_, err = d.Join(t.Context(), r)
	check(t, err)
	check(t, os.Remove(r.CAFile))
	check(t, d.renew(t.Context()))
}

func TestPinAppliesOnlyToTheServersOrigin(t *testing.T) {
	s, other, d := newServer(t), newServer(t), In(t.TempDir()) // both have the same key
	r := s.request()
	r.Registration.ServerURL = strings.Replace(s.URL, "127.0.0.1", "localhost", 1) // not in the certificate
	m, err := d.Join(t.Context(), r)
	check(t, err)
	region, err := d.Connect(m)
	check(t, err)
	client := &http.Client{Transport: outbound.Origin{URL: region.URL, TLS: region.TLS}.Wrap(outbound.UploadTransport(time.Minute))}
	defer client.CloseIdleConnections()
	for url, trusted := range map[string]bool{r.Registration.ServerURL: true, s.URL: false, strings.Replace(other.URL, "127.0.0.1", "localhost", 1): false} {
		_, err := apitest.Client{T: t, URL: url, HTTP: client}.Try(http.MethodGet, "/file", nil)
		if (err == nil) != trusted {
			t.Errorf("GET %s: error = %v, want trusted = %t", url, err, trusted)
		}
	}
}

func TestHostWithVMsKeepsItsIdentity(t *testing.T) {
	for name, change := range map[string]func(*testing.T, *server, Dir, *Request){
		"another name":   func(_ *testing.T, _ *server, _ Dir, r *Request) { r.Name = "h2" },
		"another server": func(t *testing.T, _ *server, _ Dir, r *Request) { r.Registration.ServerURL = newServer(t).URL },
		"another CA":     func(t *testing.T, s *server, _ Dir, _ *Request) { s.replaceCA(t) },
		"never joined":   func(t *testing.T, _ *server, d Dir, _ *Request) { check(t, os.Remove(d.RecordPath())) },
	} {
		t.Run(name, func(t *testing.T) {
			s, d := newServer(t), In(t.TempDir())
			r := s.request()
			for _, r.VMs = range []int{0, 2} { // joining the same server again needs no force
				_, err := d.Join(t.Context(), r)
				check(t, err)
			}
			before, _ := os.ReadFile(d.Files().Certificate)
			change(t, s, d, &r)
			_, err := d.Join(t.Context(), r)
			wantError(t, err, "--force")
			if after, _ := os.ReadFile(d.Files().Certificate); !bytes.Equal(before, after) {
				t.Error("a refused join replaced the certificate")
			}
			r.Force = true
			_, err = d.Join(t.Context(), r)
			check(t, err)
		})
	}
}

func TestRenewReplacesOnlyAValidCertificate(t *testing.T) {
	s, d := newServer(t), In(t.TempDir())
	_, err := d.Join(t.Context(), s.request())
	check(t, err)
	first, _ := os.ReadFile(d.Files().Certificate)
	check(t, d.renew(t.Context()))
	if same, _ := os.ReadFile(d.Files().Certificate); !bytes.Equal(first, same) {
		t.Error("an equivalent certificate was written")
	}
	s.set(func() { s.issuedAt = s.issuedAt.Add(time.Minute) })
	check(t, d.renew(t.Context()))
	second, _ := os.ReadFile(d.Files().Certificate)
	s.replaceCA(t)
	wantError(t, d.renew(t.Context()), "not signed by the regional CA")
	s.set(func() { s.key = "removed" })
	if err := d.renew(t.Context()); metal.ErrorCode(err) != "Forbidden" {
		t.Errorf("renewal of a removed host: %v", err)
	}
	if last, _ := os.ReadFile(d.Files().Certificate); bytes.Equal(first, second) || !bytes.Equal(second, last) {
		t.Error("the certificate must change with the successful renewal only")
	}
}

func TestRenewalSchedule(t *testing.T) {
	down := errors.New("connection refused")
	removed := &metal.Error{StatusCode: http.StatusForbidden}
	removed.Code = "Forbidden"
	for name, test := range map[string]struct {
		unattended time.Duration
		results    []error
		seconds    []int
		logLines   int
	}{
		"polled, perhaps with a leaked CA": {0, []error{nil, nil, nil}, []int{0, 60, 120}, 0},
		"not polled":                       {time.Minute, []error{nil, nil, nil}, []int{0, 20, 40}, 0},
		"the server is down":               {0, []error{down, down, nil, nil}, []int{0, 20, 40, 100}, 2},
		"removed":                          {time.Minute, []error{removed, removed, nil}, []int{0, 3600, 7200}, 2},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				var (
					start   = time.Now()
					seconds []int
					logs    bytes.Buffer
				)
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				unattended := func() time.Duration { return test.unattended }
				renewRegularly(ctx, slog.New(slog.NewTextHandler(&logs, nil)), nil, unattended, func(context.Context) error {
					seconds = append(seconds, int(time.Since(start).Seconds()))
					if len(seconds) == len(test.results) {
						cancel()
					}
					return test.results[len(seconds)-1]
				})
				if !slices.Equal(seconds, test.seconds) || strings.Count(logs.String(), "\n") != test.logLines {
					t.Errorf("attempts after %v seconds, want %v; log:\n%s", seconds, test.seconds, &logs)
				}
			})
		})
	}
}
