// Package pki implements a region's certificate authority and mutual TLS.
//
// A certificate's common name identifies its holder, and its organization is a [Role]. Keys are
// ECDSA P-256. Certificates are valid for both client and server authentication.
package pki

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"
)

// Role is the role of a certificate's holder.
type Role string

// The roles of a region.
const (
	// Atlas is the controller that drives the hosts.
	Atlas Role = "freehold:atlas"
	// Node is a host.
	Node Role = "freehold:node"
)

// Certificate lifetimes.
const (
	CAValidity          = 10 * 365 * 24 * time.Hour
	CertificateValidity = 90 * 24 * time.Hour
)

// clockSkew is how far a verifier's clock may be behind.
const clockSkew = 5 * time.Minute

// CA is a certificate authority.
type CA struct {
	certificate *x509.Certificate
	key         *ecdsa.PrivateKey
}

// Subject identifies the holder of a certificate.
type Subject struct {
	// Name is the common name.
	Name string
	Role Role
	// Hosts are the subject alternative names: DNS names and IP addresses.
	Hosts []string
}

// Pair is a PEM-encoded certificate and key.
type Pair struct{ Certificate, Key []byte }

// NewCA creates a self-signed CA.
func NewCA(name string, now time.Time) (*CA, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("generate CA key: %w", err)
	}
	template := &x509.Certificate{
		Subject:   pkix.Name{CommonName: name},
		NotBefore: now.Add(-clockSkew), NotAfter: now.Add(CAValidity),
		KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign, IsCA: true, BasicConstraintsValid: true, MaxPathLenZero: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("create CA certificate: %w", err)
	}
	certificate, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("parse CA certificate: %w", err)
	}
	return &CA{certificate: certificate, key: key}, nil
}

// LoadCA parses a CA's certificate and key.
func LoadCA(p Pair) (*CA, error) {
	certificate, err := ParseCertificate(p.Certificate)
	if err != nil {
		return nil, fmt.Errorf("parse CA certificate: %w", err)
	}
	if !certificate.IsCA {
		return nil, errors.New("certificate is not a CA certificate")
	}
	key, err := parseKey(p.Key)
	if err != nil {
		return nil, fmt.Errorf("parse CA key: %w", err)
	}
	if !key.PublicKey.Equal(certificate.PublicKey) {
		return nil, errors.New("CA key does not match its certificate")
	}
	return &CA{certificate: certificate, key: key}, nil
}

// PEM returns the CA's certificate and private key.
func (a *CA) PEM() (Pair, error) { return encode(a.certificate.Raw, a.key) }

// Certificate returns the CA's PEM certificate.
func (a *CA) Certificate() []byte { return encodeCertificate(a.certificate.Raw) }

// Pool returns a pool that trusts only the CA.
func (a *CA) Pool() *x509.CertPool {
	pool := x509.NewCertPool()
	pool.AddCert(a.certificate)
	return pool
}

// Issue generates a key and a certificate for s.
func (a *CA) Issue(s Subject, now time.Time) (Pair, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return Pair{}, fmt.Errorf("generate key for %s: %w", s.Name, err)
	}
	certificate, err := a.Sign(&key.PublicKey, s, now)
	if err != nil {
		return Pair{}, err
	}
	keyPEM, err := encodeKey(key)
	return Pair{Certificate: certificate, Key: keyPEM}, err
}

// Sign returns a PEM certificate for s and key, which usually comes from [ParseCSR]. It expires
// [CertificateValidity] after now.
func (a *CA) Sign(key *ecdsa.PublicKey, s Subject, now time.Time) ([]byte, error) {
	if s.Name == "" || s.Role == "" {
		return nil, errors.New("certificate name and role are required")
	}
	template := &x509.Certificate{
		Subject:   pkix.Name{CommonName: s.Name, Organization: []string{string(s.Role)}},
		NotBefore: now.Add(-clockSkew), NotAfter: now.Add(CertificateValidity),
		KeyUsage: x509.KeyUsageDigitalSignature, BasicConstraintsValid: true,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth},
	}
	addHosts(template, s.Hosts)
	der, err := x509.CreateCertificate(rand.Reader, template, a.certificate, key, a.key)
	if err != nil {
		return nil, fmt.Errorf("sign the certificate of %s: %w", s.Name, err)
	}
	return encodeCertificate(der), nil
}

// HasRole reports whether c was issued for role.
func HasRole(c *x509.Certificate, role Role) bool {
	return slices.Contains(c.Subject.Organization, string(role))
}

func addHosts(template *x509.Certificate, hosts []string) {
	for _, host := range hosts {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}
}

func encode(der []byte, key *ecdsa.PrivateKey) (Pair, error) {
	keyPEM, err := encodeKey(key)
	return Pair{Certificate: encodeCertificate(der), Key: keyPEM}, err
}

func encodeCertificate(der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

func encodeKey(key *ecdsa.PrivateKey) ([]byte, error) {
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, fmt.Errorf("encode key: %w", err)
	}
	return pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), nil
}

// ParseCertificate parses the first certificate in PEM data.
func ParseCertificate(data []byte) (*x509.Certificate, error) {
	block, _ := pem.Decode(data)
	if block == nil || block.Type != "CERTIFICATE" {
		return nil, errors.New("no PEM certificate found")
	}
	return x509.ParseCertificate(block.Bytes)
}

func parseKey(data []byte) (*ecdsa.PrivateKey, error) {
	block, _ := pem.Decode(data)
	if block == nil {
		return nil, errors.New("no PEM key found")
	}
	parsed, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	if err != nil {
		return nil, err
	}
	key, ok := parsed.(*ecdsa.PrivateKey)
	if !ok {
		return nil, errors.New("not an ECDSA key")
	}
	return key, nil
}
