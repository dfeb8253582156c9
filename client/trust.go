package client

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"fmt"

	"freehold.dev/freehold/client/internal/dial"
)

// ServerCertificate describes the certificate that a server presents.
type ServerCertificate struct {
	// Fingerprint identifies the server's key; see [Config].
	Fingerprint string
	// Untrusted is the error from verifying the certificate against the system CAs, or nil.
	Untrusted error
}

// InspectCertificate performs a TLS handshake with server and sends no request. It returns a
// [*ConnectError] if the handshake fails.
func InspectCertificate(ctx context.Context, server string) (*ServerCertificate, error) {
	u, err := ParseServer(server)
	if err != nil {
		return nil, err
	}
	certificate, untrusted, err := dial.InspectCertificate(ctx, u)
	if err != nil {
		return nil, &ConnectError{Server: u.String(), Err: err}
	}
	return &ServerCertificate{Fingerprint: Fingerprint(certificate), Untrusted: untrusted}, nil
}

// Fingerprint returns the SHA-256 of a certificate's public key, as "sha256:" and 64 hexadecimal
// digits.
func Fingerprint(c *x509.Certificate) string {
	return fmt.Sprintf("sha256:%x", sha256.Sum256(c.RawSubjectPublicKeyInfo))
}
