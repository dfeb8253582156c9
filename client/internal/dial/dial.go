// Package dial parses server URLs and configures TLS verification for the clients.
package dial

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
)

// FingerprintError means that the server's key does not match the pinned fingerprint.
type FingerprintError struct{ Want, Got string }

func (e *FingerprintError) Error() string {
	return fmt.Sprintf("the server's key has the fingerprint sha256:%s, expected sha256:%s", e.Got, e.Want)
}

// ParseServer validates a server's base URL. The scheme defaults to https, or to http for a
// loopback address.
func ParseServer(server string) (*url.URL, error) {
	if server == "" {
		return nil, errors.New("no server given")
	}
	full := server
	if !strings.Contains(full, "://") {
		full = "https://" + full
		if u, err := url.Parse(full); err == nil && IsLoopback(u.Hostname()) {
			full = "http" + strings.TrimPrefix(full, "https")
		}
	}
	u, err := url.Parse(full)
	if err != nil {
		return nil, fmt.Errorf("server %q is not a URL: %w", server, err)
	}
	isHTTP := u.Scheme == "http" || u.Scheme == "https"
	if !isHTTP || u.Host == "" || u.RawQuery != "" || u.User != nil {
		return nil, fmt.Errorf("server %q is not of the form http(s)://HOST[:PORT]", server)
	}
	u.Path = strings.TrimRight(u.Path, "/")
	return u, nil
}

// IsLoopback reports whether host is "localhost" or a loopback address.
func IsLoopback(host string) bool {
	return host == "localhost" || net.ParseIP(host).IsLoopback()
}

// Transport returns a copy of the default transport. If fingerprint is set, it trusts only that key
// or certificate. Otherwise it trusts the CAs in caFile, or the system CAs if caFile is empty.
//
// If the server presents a new key that the pinned one has endorsed, the transport pins that key
// instead, and calls onRotation, which may be nil.
func Transport(caFile, fingerprint string, onRotation func(fingerprint string)) (*http.Transport, error) {
	trust, err := tlsConfig(caFile, fingerprint, onRotation)
	if err != nil {
		return nil, err
	}
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.TLSClientConfig = trust
	return transport, nil
}

func tlsConfig(caFile, fingerprint string, onRotation func(string)) (*tls.Config, error) {
	t := &tls.Config{MinVersion: tls.VersionTLS12}
	if caFile != "" {
		pem, err := os.ReadFile(caFile)
		if err != nil {
			return nil, fmt.Errorf("read CA file: %w", err)
		}
		t.RootCAs = x509.NewCertPool()
		if !t.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%s contains no PEM certificate", caFile)
		}
	}
	if fingerprint != "" {
		want, err := parseFingerprint(fingerprint)
		if err != nil {
			return nil, err
		}
		// The pin replaces host name and chain verification.
		t.InsecureSkipVerify = true
		t.VerifyConnection = (&pin{digest: want, onRotation: onRotation}).verify
	}
	return t, nil
}

func parseFingerprint(s string) ([]byte, error) {
	s = strings.ToLower(s)
	s = strings.TrimPrefix(s, "sha256:")
	b, err := hex.DecodeString(strings.ReplaceAll(s, ":", ""))
	if err != nil || len(b) != sha256.Size {
		return nil, errors.New("a fingerprint is the SHA-256 of the server's key: 64 hexadecimal digits")
	}
	return b, nil
}

// InspectCertificate performs a TLS handshake and returns the server's certificate. untrusted is
// the error from verifying it against the system CAs.
func InspectCertificate(ctx context.Context, server *url.URL) (leaf *x509.Certificate, untrusted, err error) {
	address := server.Host
	if server.Port() == "" {
		address = net.JoinHostPort(server.Hostname(), "443")
	}
	dialer := tls.Dialer{Config: &tls.Config{MinVersion: tls.VersionTLS12, InsecureSkipVerify: true}} // verified below
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, nil, err
	}
	defer func() { _ = conn.Close() }()
	chain := conn.(*tls.Conn).ConnectionState().PeerCertificates
	intermediates := x509.NewCertPool()
	for _, c := range chain[1:] {
		intermediates.AddCert(c)
	}
	_, untrusted = chain[0].Verify(x509.VerifyOptions{DNSName: server.Hostname(), Intermediates: intermediates})
	return chain[0], untrusted, nil
}
