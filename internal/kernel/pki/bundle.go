package pki

import (
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"slices"
)

// X509 returns the CA's certificate. The caller must not modify it.
func (a *CA) X509() *x509.Certificate { return a.certificate }

// Endorse returns a PEM certificate with which a names next as its successor. It lets those who trust a
// come to trust next, and proves that a has been replaced. It is of no use in a TLS handshake.
func (a *CA) Endorse(next *CA) ([]byte, error) {
	c := next.certificate
	template := &x509.Certificate{
		Subject: c.Subject, NotBefore: c.NotBefore, NotAfter: c.NotAfter,
		KeyUsage: x509.KeyUsageCertSign, IsCA: true, BasicConstraintsValid: true, MaxPathLenZero: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, a.certificate, c.PublicKey, a.key)
	if err != nil {
		return nil, fmt.Errorf("endorse the next CA: %w", err)
	}
	return encodeCertificate(der), nil
}

// Bundle is a list of CA certificates or of endorsements, oldest first.
type Bundle []*x509.Certificate

// ParseBundle parses all certificates in PEM data. The result is empty if there are none.
func ParseBundle(data []byte) (b Bundle, _ error) {
	for block, rest := pem.Decode(data); block != nil; block, rest = pem.Decode(rest) {
		if block.Type != "CERTIFICATE" {
			continue
		}
		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("parse certificate %d: %w", len(b)+1, err)
		}
		b = append(b, c)
	}
	return b, nil
}

// PEM encodes the certificates.
func (b Bundle) PEM() (data []byte) {
	for _, c := range b {
		data = append(data, encodeCertificate(c.Raw)...)
	}
	return data
}

// Pool returns a pool that trusts only b.
func (b Bundle) Pool() *x509.CertPool {
	pool := x509.NewCertPool()
	for _, c := range b {
		pool.AddCert(c)
	}
	return pool
}

// Fingerprints returns the [Fingerprint] of each certificate.
func (b Bundle) Fingerprints() (all []string) {
	for _, c := range b {
		all = append(all, Fingerprint(c))
	}
	return all
}

// Has reports whether b has a certificate for the key of c.
func (b Bundle) Has(c *x509.Certificate) bool {
	return slices.Contains(b.Fingerprints(), Fingerprint(c))
}

// IssuerOf returns the CA in b that has signed c, or nil. It ignores validity periods.
func (b Bundle) IssuerOf(c *x509.Certificate) *x509.Certificate {
	for _, ca := range b {
		if c.CheckSignatureFrom(ca) == nil {
			return ca
		}
	}
	return nil
}

// SuccessorOf returns the endorsement in b that ca has made with [CA.Endorse], or nil. It ignores
// validity periods, so that an expired CA can be replaced.
func (b Bundle) SuccessorOf(ca *x509.Certificate) *x509.Certificate {
	for _, c := range b {
		if c.IsCA && Fingerprint(c) != Fingerprint(ca) && c.CheckSignatureFrom(ca) == nil {
			return c
		}
	}
	return nil
}

// Lineage returns ca, followed by the endorsement in b of its successor, of that one's successor, and so on.
func (b Bundle) Lineage(ca *x509.Certificate) (lineage Bundle) {
	for c := ca; c != nil && !lineage.Has(c); c = b.SuccessorOf(c) {
		lineage = append(lineage, c)
	}
	return lineage
}
