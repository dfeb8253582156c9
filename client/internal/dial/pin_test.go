package dial

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/pki"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// serverKey is a TLS key with the certificates that a server presents for it.
type serverKey struct {
	pem   []byte
	chain []*x509.Certificate
}

func serve(t *testing.T, key []byte) serverKey {
	dir := t.TempDir()
	must(0, pki.SetServingKey(dir, key))
	// The second start renews the certificate, which must keep the endorsements.
	must(pki.SelfSignedServingCert(dir, nil, slog.Default(), time.Now))
	pair := must(must(pki.SelfSignedServingCert(dir, []string{"other"}, slog.Default(), time.Now)).Config().GetCertificate(nil))
	k := serverKey{pem: must(os.ReadFile(filepath.Join(dir, "tls.key")))}
	for _, der := range pair.Certificate {
		k.chain = append(k.chain, must(x509.ParseCertificate(der)))
	}
	return k
}

func newKey(t *testing.T) serverKey { return serve(t, must(pki.ServingKey(t.TempDir()))) }

func (k serverKey) rotate(t *testing.T) serverKey {
	next, _, err := pki.RotateServingKey(k.pem, nil, time.Now())
	return serve(t, must(next, err))
}

func (k serverKey) fingerprint() string { return pki.Fingerprint(k.chain[0]) }

func TestPinFollowsRotations(t *testing.T) {
	first := newKey(t)
	second := first.rotate(t)
	third := second.rotate(t)
	stolen, stranger := first.rotate(t), newKey(t).rotate(t)

	var learned []string
	config := must(tlsConfig("", first.fingerprint(), func(fingerprint string) { learned = append(learned, fingerprint) }))
	for _, step := range []struct {
		name    string
		chain   []*x509.Certificate
		trusted bool
	}{
		{"the pinned key", first.chain, true},
		{"another server", stranger.chain, false},
		{"another key with the real endorsements", slices.Concat(stranger.chain[:1], third.chain[1:]), false},
		{"another key that claims to succeed the pinned one", slices.Concat(stranger.chain[:2], second.chain[2:]), false},
		{"a chain with a gap", slices.Concat(third.chain[:2], third.chain[3:]), false},
		{"two rotations at once", third.chain, true},
		{"the same key again", third.chain, true},
		{"the first key", first.chain, false},
		{"the skipped key", second.chain, false},
		{"a key that the first one has endorsed since", stolen.chain, false},
	} {
		err := config.VerifyConnection(tls.ConnectionState{PeerCertificates: step.chain})
		if _, refused := errors.AsType[*FingerprintError](err); refused == step.trusted {
			t.Errorf("%s: error = %v, want trusted = %t", step.name, err, step.trusted)
		}
	}
	if want := []string{third.fingerprint()}; !slices.Equal(learned, want) {
		t.Errorf("learned %v, want %v", learned, want)
	}
	if _, _, err := pki.RotateServingKey(third.pem, first.pem, time.Now()); !errors.Is(err, pki.ErrKeyReused) {
		t.Errorf("rotation to an earlier key: %v", err)
	}
}

func TestRestoredServerKeepsTheKeysInBetween(t *testing.T) {
	first := newKey(t)
	second := first.rotate(t)
	key, _, err := pki.RotateServingKey(first.pem, second.rotate(t).pem, time.Now())
	restored := serve(t, must(key, err))
	for _, pinned := range []serverKey{first, second} {
		config := must(tlsConfig("", pinned.fingerprint(), nil))
		if err := config.VerifyConnection(tls.ConnectionState{PeerCertificates: restored.chain}); err != nil {
			t.Error(err)
		}
	}
}

func TestPinnedCAEndorsesNothing(t *testing.T) {
	ca := must(pki.NewCA("ca", time.Now()))
	issued := must(pki.ParseCertificate(must(ca.Issue(pki.Subject{Name: "other", Role: pki.Node}, time.Now())).Certificate))
	issuer := must(pki.ParseCertificate(ca.Certificate()))
	config := must(tlsConfig("", pki.Fingerprint(issuer), nil))
	if config.VerifyConnection(tls.ConnectionState{PeerCertificates: []*x509.Certificate{issued, issued, issuer}}) == nil {
		t.Error("an ordinary certificate counts as an endorsement")
	}
}
