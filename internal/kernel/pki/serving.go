package pki

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

// ServingValidity is the lifetime of a self-signed certificate. It is renewed when a third remains.
const ServingValidity = 365 * 24 * time.Hour

// renewRetry is the delay after a failed renewal.
const renewRetry = time.Minute

// ServingCert is a TLS server certificate that is reloaded when its files change. If the new files
// are unreadable or do not match, the previous certificate stays in use.
type ServingCert struct {
	certificate, key string
	logger           *slog.Logger
	// renew rewrites the files if renewal is due. It is set only for a self-signed certificate.
	renew func(*x509.Certificate) error

	mu sync.Mutex
	// renewAt is the earliest time to retry a failed renewal.
	renewAt time.Time
	seen    [2]stamp
	pair    *tls.Certificate
}

// LoadServingCert loads a certificate and key from PEM files.
func LoadServingCert(certificate, key string, logger *slog.Logger) (*ServingCert, error) {
	s := &ServingCert{certificate: certificate, key: key, logger: logger}
	return s, s.read()
}

// SelfSignedServingCert maintains a self-signed certificate for hosts as tls.crt and tls.key in
// dir. Renewals keep the key, so the [Fingerprint] does not change.
func SelfSignedServingCert(dir string, hosts []string, logger *slog.Logger, now func() time.Time) (*ServingCert, error) {
	s := &ServingCert{certificate: filepath.Join(dir, "tls.crt"), key: filepath.Join(dir, "tls.key"), logger: logger}
	s.renew = func(c *x509.Certificate) error {
		if c != nil && c.NotAfter.Sub(now()) > ServingValidity/3 && coversHosts(c, hosts) {
			return nil
		}
		return selfSign(dir, hosts, now())
	}
	err := s.read()
	if errors.Is(err, fs.ErrNotExist) {
		err = s.renew(nil)
	} else if err == nil {
		// A failed renewal, as on a full disk, is logged and retried while the old certificate is used.
		_, err = s.current(nil)
	}
	if err != nil {
		return nil, err
	}
	return s, s.read()
}

func coversHosts(c *x509.Certificate, hosts []string) bool {
	return !slices.ContainsFunc(hosts, func(host string) bool { return c.VerifyHostname(host) != nil })
}

// selfSign issues a certificate for the existing key, generating one if needed.
func selfSign(dir string, hosts []string, now time.Time) error {
	keyPEM, err := ServingKey(dir)
	if err != nil {
		return err
	}
	key, err := parseKey(keyPEM)
	if err != nil {
		return err
	}
	template := &x509.Certificate{
		Subject:   pkix.Name{CommonName: "freehold"},
		NotBefore: now.Add(-clockSkew), NotAfter: now.Add(ServingValidity),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}, BasicConstraintsValid: true,
	}
	addHosts(template, hosts)
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return fmt.Errorf("create server certificate: %w", err)
	}
	endorsements, err := ParseBundle(keyPEM)
	if err != nil {
		return fmt.Errorf("read the earlier TLS keys: %w", err)
	}
	return writePair(dir, "tls", Pair{Certificate: append(encodeCertificate(der), endorsements.PEM()...), Key: keyPEM})
}

// ServingKey returns the PEM key that [SelfSignedServingCert] uses in dir, or a new one if there is
// none. It writes nothing. After [RotateServingKey], certificates follow the key.
func ServingKey(dir string) ([]byte, error) {
	path := filepath.Join(dir, "tls.key")
	data, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		if err != nil {
			return nil, fmt.Errorf("generate a key: %w", err)
		}
		return encodeKey(key)
	}
	if err != nil {
		return nil, err
	}
	if _, err := parseKey(data); err != nil {
		return nil, fmt.Errorf("read %s: %w; restore it from a backup, or delete it and give clients the new fingerprint", path, err)
	}
	return data, nil
}

// SetServingKey makes [SelfSignedServingCert] use the PEM key in dir. If dir has a different key,
// SetServingKey replaces it and removes its certificate.
func SetServingKey(dir string, key []byte) error {
	path := filepath.Join(dir, "tls.key")
	if current, _ := os.ReadFile(path); bytes.Equal(current, key) {
		return nil
	}
	if err := os.Remove(filepath.Join(dir, "tls.crt")); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove certificate of previous key: %w", err)
	}
	// A power loss must not leave the new key with the old certificate.
	if err := atomicfile.SyncDir(dir); err != nil {
		return err
	}
	return atomicfile.Write(path, key, 0o600)
}

func (s *ServingCert) read() error {
	seen, err := s.stamps()
	if err != nil {
		return fmt.Errorf("read server certificate: %w", err)
	}
	s.seen = seen
	pair, err := tls.LoadX509KeyPair(s.certificate, s.key)
	if err != nil {
		return fmt.Errorf("read server certificate %s: %w", s.certificate, err)
	}
	s.pair = &pair
	return nil
}

func (s *ServingCert) stamps() (seen [2]stamp, err error) {
	for i, path := range []string{s.certificate, s.key} {
		info, err := os.Stat(path)
		if err != nil {
			return seen, err
		}
		seen[i] = stampOf(info)
	}
	return seen, nil
}

// current implements tls.Config.GetCertificate. It first renews a self-signed certificate that is due,
// and reloads the files if they have changed. It logs failures and never returns an error.
func (s *ServingCert) current(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.renew != nil && !time.Now().Before(s.renewAt) {
		if err := s.renew(s.pair.Leaf); err != nil {
			s.renewAt = time.Now().Add(renewRetry)
			s.logger.Error("renewing the server certificate failed", slog.String("error", err.Error()))
		}
	}
	if seen, err := s.stamps(); err != nil || seen == s.seen { // the files are being replaced, or are unchanged
		return s.pair, nil
	}
	if err := s.read(); err != nil { // read updates s.seen, so this is logged once per change
		s.logger.Error("reloading the server certificate failed; keeping the previous one", slog.String("error", err.Error()))
		return s.pair, nil
	}
	s.logger.Info("reloaded the server certificate", slog.String("fingerprint", Fingerprint(s.pair.Leaf)), slog.Time("until", s.pair.Leaf.NotAfter))
	return s.pair, nil
}

// Config returns a TLS configuration that serves the current certificate.
func (s *ServingCert) Config() *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS12, GetCertificate: s.current}
}

// expiryWarning returns how long before the expiry of c Health starts to fail: a seventh of its lifetime, and at most
// 90 days. An ACME client that works has renewed it by then, with a third of the lifetime or 30 days left.
func expiryWarning(c *x509.Certificate) time.Duration {
	return min(c.NotAfter.Sub(c.NotBefore)/7, 90*24*time.Hour)
}

// Health returns an error if the certificate expires soon.
func (s *ServingCert) Health() (string, error) {
	pair, _ := s.current(nil)
	until := pair.Leaf.NotAfter
	if time.Until(until) < expiryWarning(pair.Leaf) {
		return "", fmt.Errorf("the certificate expires on %s: replace its files", until.UTC().Format(time.DateOnly))
	}
	return "valid until " + until.UTC().Format(time.DateOnly), nil
}

// Fingerprint returns the [Fingerprint] of the current certificate.
func (s *ServingCert) Fingerprint() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return Fingerprint(s.pair.Leaf)
}

// Fingerprint returns the SHA-256 digest of the certificate's public key as "sha256:HEX".
func Fingerprint(c *x509.Certificate) string { return fingerprint(c.RawSubjectPublicKeyInfo) }

func fingerprint(publicKeyInfo []byte) string {
	sum := sha256.Sum256(publicKeyInfo)
	return "sha256:" + hex.EncodeToString(sum[:])
}
