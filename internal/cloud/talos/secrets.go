package talos

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"time"

	"github.com/siderolabs/crypto/x509"
	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/generate/secrets"
	"github.com/siderolabs/talos/pkg/machinery/role"
)

// serviceAccountKeyBits makes the RSA key as strong as the cluster's 256-bit elliptic curve keys.
const serviceAccountKeyBits = 3072

// Secrets are a cluster's root secrets. They print as "[secret]" everywhere.
type Secrets struct {
	bundle *secrets.Bundle
	// Clients also trust these PEM certificates; see During.
	acceptedTalosCA, acceptedKubernetesCA string
	// workerGraceSince is in UTC and has no monotonic reading, so that Secrets can be compared.
	workerGraceSince time.Time
}

// NewSecrets generates cluster secrets. talosVersion has the format of [ConfigInput.TalosVersion].
func NewSecrets(talosVersion string) (*Secrets, error) {
	contract, err := parseContract(talosVersion)
	if err != nil {
		return nil, err
	}
	rsa := contract.UseRSAServiceAccountKey()
	if rsa {
		// The machinery would spend seconds on a 4096-bit RSA key. For secrets, the 1.6 contract
		// differs only in that key, which is replaced below.
		contract = config.TalosVersion1_6
	}
	bundle, err := secrets.NewBundle(secrets.NewClock(), contract)
	if err != nil {
		return nil, fmt.Errorf("generate cluster secrets: %w", err)
	}
	if rsa {
		key, err := x509.NewRSAKey(x509.Bits(serviceAccountKeyBits))
		if err != nil {
			return nil, fmt.Errorf("generate service account key: %w", err)
		}
		bundle.Certs.K8sServiceAccount = &x509.PEMEncodedKey{Key: key.KeyPEM}
	}
	return &Secrets{bundle: bundle}, nil
}

// FromBundle validates and wraps a bundle, such as one from "talosctl gen secrets".
func FromBundle(bundle *secrets.Bundle) (*Secrets, error) {
	if bundle == nil {
		return nil, errors.New("secrets bundle is nil")
	}
	if bundle.Clock == nil {
		bundle.Clock = secrets.NewClock()
	}
	if err := bundle.Validate(); err != nil {
		return nil, fmt.Errorf("incomplete cluster secrets: %w", sanitizeError(err))
	}
	return &Secrets{bundle: bundle}, nil
}

// WithClock returns a copy of s that uses now when issuing certificates.
func (s *Secrets) WithClock(now func() time.Time) *Secrets {
	bundle := *s.bundle
	bundle.Clock = clock(now)
	copied := *s
	copied.bundle = &bundle
	return &copied
}

type clock func() time.Time

func (c clock) Now() time.Time { return c() }

// CA describes one of the cluster's root certificates.
type CA struct {
	// Name is the component that the CA signs for.
	Name     string
	NotAfter time.Time
}

// FirstExpiringCA returns the CA that expires first.
func (s *Secrets) FirstExpiringCA() (CA, error) {
	var first CA
	for _, a := range []struct {
		name string
		pair *x509.PEMEncodedCertificateAndKey
	}{
		{"Talos", s.bundle.Certs.OS}, {"Kubernetes", s.bundle.Certs.K8s}, {"etcd", s.bundle.Certs.Etcd},
		{"Kubernetes aggregator", s.bundle.Certs.K8sAggregator},
	} {
		cert, err := a.pair.GetCert()
		if err != nil {
			return CA{}, fmt.Errorf("parse %s CA: %w", a.name, err)
		}
		if first.NotAfter.IsZero() || cert.NotAfter.Before(first.NotAfter) {
			first = CA{a.name, cert.NotAfter}
		}
	}
	return first, nil
}

// Bundle returns the underlying bundle, which must not be modified.
func (s *Secrets) Bundle() *secrets.Bundle { return s.bundle }

// KubernetesCA returns the PEM CA certificate of the Kubernetes API.
func (s *Secrets) KubernetesCA() []byte { return bytes.Clone(s.bundle.Certs.K8s.Crt) }

// TalosCA returns the PEM CA certificate of the Talos API.
func (s *Secrets) TalosCA() []byte { return bytes.Clone(s.bundle.Certs.OS.Crt) }

// ClientCredentials issues an admin certificate for the Talos API, valid for ttl or until the CA
// expires. The results are PEM-encoded.
func (s *Secrets) ClientCredentials(ttl time.Duration) (ca, cert, key []byte, err error) {
	return s.credentials(ttl, role.MakeSet(role.Admin))
}

func (s *Secrets) credentials(ttl time.Duration, roles role.Set) (ca, cert, key []byte, err error) {
	ttl, err = s.clampTTL(ttl, s.bundle.Certs.OS)
	if err != nil {
		return nil, nil, nil, err
	}
	notBefore := s.bundle.Clock.Now().Add(-clockSkew)
	pair, err := secrets.NewAdminCertificateAndKey(notBefore, s.bundle.Certs.OS, roles, clockSkew+ttl)
	if err != nil {
		return nil, nil, nil, fmt.Errorf("sign a Talos client certificate: %w", err)
	}
	return append(s.TalosCA(), s.acceptedTalosCA...), pair.Crt, pair.Key, nil
}

// clampTTL limits ttl, which must be positive, to the remaining lifetime of the issuer.
func (s *Secrets) clampTTL(ttl time.Duration, issuer *x509.PEMEncodedCertificateAndKey) (time.Duration, error) {
	if ttl <= 0 {
		return 0, fmt.Errorf("invalid client certificate lifetime %s: must be positive", ttl)
	}
	ca, err := issuer.GetCert()
	if err != nil {
		return 0, fmt.Errorf("parse the cluster's CA: %w", err)
	}
	left := ca.NotAfter.Sub(s.bundle.Clock.Now())
	if left <= 0 {
		return 0, fmt.Errorf("the cluster's CA expired on %s: rotate it", ca.NotAfter.Format(time.DateOnly))
	}
	return min(ttl, left), nil
}

// String hides the secrets.
func (s *Secrets) String() string { return "[secret]" }

// Format hides the secrets from every verb of fmt.
func (s *Secrets) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, s.String()) }

// LogValue hides the secrets from slog.
func (s *Secrets) LogValue() slog.Value { return slog.StringValue(s.String()) }

// MarshalJSON hides the secrets from JSON encoders.
func (s *Secrets) MarshalJSON() ([]byte, error) { return []byte(`"[secret]"`), nil }
