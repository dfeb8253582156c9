package pki

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

// servedCert returns the fingerprint and expiry of the certificate that a new connection gets.
func servedCert(t *testing.T, s *ServingCert) (fingerprint string, until time.Time) {
	t.Helper()
	pair, err := s.Config().GetCertificate(&tls.ClientHelloInfo{})
	if err != nil {
		t.Fatal(err)
	}
	return Fingerprint(pair.Leaf), pair.Leaf.NotAfter
}

func TestRenewalKeepsKey(t *testing.T) {
	dir, now := t.TempDir(), time.Now()
	clock := func() time.Time { return now }
	open := func(hosts ...string) *ServingCert {
		t.Helper()
		s, err := SelfSignedServingCert(dir, hosts, slog.New(slog.DiscardHandler), clock)
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	s := open("127.0.0.1", "localhost")
	pin, until := servedCert(t, s)
	if pin != s.Fingerprint() || !strings.HasPrefix(pin, "sha256:") {
		t.Errorf("fingerprint %q", s.Fingerprint())
	}
	if info, err := os.Stat(filepath.Join(dir, "tls.key")); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the key's mode: %v, %v", info, err)
	}
	now = now.Add(ServingValidity / 2)
	if _, same := servedCert(t, s); !same.Equal(until) {
		t.Error("a current certificate was renewed")
	}
	now = now.Add(ServingValidity / 3)
	if again, later := servedCert(t, s); again != pin || !later.After(until) {
		t.Errorf("near expiry: %s until %s, then %s until %s", pin, until, again, later)
	}
	if again := open("127.0.0.1", "localhost").Fingerprint(); again != pin {
		t.Error("the key changed after a restart")
	}
	moved := open("127.0.0.1", "cloud.example.com")
	if moved.pair.Leaf.VerifyHostname("cloud.example.com") != nil || moved.Fingerprint() != pin {
		t.Error("want a certificate for the new host name with the same key")
	}
}

func TestServingCertReload(t *testing.T) {
	now := time.Now()
	one, two := t.TempDir(), t.TempDir()
	for _, dir := range []string{one, two} {
		if err := selfSign(dir, []string{"localhost"}, now); err != nil {
			t.Fatal(err)
		}
	}
	cert, key := filepath.Join(one, "tls.crt"), filepath.Join(one, "tls.key")
	var logs bytes.Buffer
	s, err := LoadServingCert(cert, key, slog.New(slog.NewTextHandler(&logs, nil)))
	if err != nil {
		t.Fatal(err)
	}
	before, _ := servedCert(t, s)
	replace := func(path, with string, at time.Time) {
		t.Helper()
		data, err := os.ReadFile(with)
		if err != nil {
			t.Fatal(err)
		}
		if err := atomicfile.Write(path, data, 0o600); err != nil {
			t.Fatal(err)
		}
		if err := os.Chtimes(path, at, at); err != nil { // file systems' clocks are coarse
			t.Fatal(err)
		}
	}
	replace(cert, filepath.Join(two, "tls.crt"), now.Add(time.Second)) // its key is still the old one
	for range 3 {
		if got, _ := servedCert(t, s); got != before {
			t.Error("serving a certificate with a mismatched key")
		}
	}
	if n := strings.Count(logs.String(), "keeping the previous one"); n != 1 {
		t.Errorf("logged %d times, want 1: %s", n, logs.String())
	}
	replace(key, filepath.Join(two, "tls.key"), now.Add(2*time.Second))
	if got, _ := servedCert(t, s); got == before {
		t.Error("the new pair was not loaded")
	}
	if _, err := LoadServingCert(cert, filepath.Join(t.TempDir(), "none"), slog.New(slog.DiscardHandler)); err == nil {
		t.Error("started without a key")
	}
}

func TestReloadFollowsRepointedLink(t *testing.T) {
	root, now := t.TempDir(), time.Now()
	for _, name := range []string{"old", "new"} {
		dir := filepath.Join(root, name)
		pathtest.Must(t, os.Mkdir(dir, 0o700), selfSign(dir, []string{"localhost"}, now))
		// Give both pairs the same size and time, as in a store of immutable files.
		for _, file := range []string{dir + "/tls.crt", dir + "/tls.key"} {
			pathtest.Must(t, os.Truncate(file, 4096), os.Chtimes(file, now, now))
		}
	}
	live := filepath.Join(root, "live")
	pathtest.Must(t, os.Symlink("old", live))
	s, err := LoadServingCert(live+"/tls.crt", live+"/tls.key", slog.New(slog.DiscardHandler))
	pathtest.Must(t, err)
	before, _ := servedCert(t, s)
	pathtest.Must(t, os.Remove(live), os.Symlink("new", live))
	if after, _ := servedCert(t, s); after == before {
		t.Error("the old certificate is still served")
	}
}

func TestExpiryWarningFollowsTheLifetime(t *testing.T) {
	const day = 24 * time.Hour
	for _, c := range []struct{ lifetime, quietAt, warnsAt time.Duration }{
		{160 * time.Hour, 2 * day, 20 * time.Hour},
		{45 * day, 10 * day, 6 * day},
		{90 * day, 20 * day, 12 * day},
		{200 * day, 29 * day, 28 * day},
		{ServingValidity, ServingValidity / 3, 50 * day},
		{3650 * day, 91 * day, 89 * day},
	} {
		for left, want := range map[time.Duration]bool{c.quietAt: false, c.warnsAt: true, -day: true} {
			expiry := time.Now().Add(left)
			s := &ServingCert{pair: &tls.Certificate{Leaf: &x509.Certificate{NotBefore: expiry.Add(-c.lifetime), NotAfter: expiry}}}
			if _, err := s.Health(); (err != nil) != want {
				t.Errorf("with %s of %s left: got %v, want a warning: %t", left, c.lifetime, err, want)
			}
		}
	}
}
