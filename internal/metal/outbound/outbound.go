// Package outbound supports the HTTP requests that download images and upload snapshots. Their URLs
// are signed, so they must never appear in errors or logs.
package outbound

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"syscall"
	"time"

	"freehold.dev/freehold/client/metal"
)

// ErrStalled is the cancellation cause of a transfer that has stopped making progress.
var ErrStalled = errors.New("transfer stalled")

// Transport returns a transport that does not decompress responses and that waits up to
// headerTimeout for response headers.
func Transport(headerTimeout time.Duration) *http.Transport {
	return &http.Transport{
		Proxy:                 http.ProxyFromEnvironment,
		DialContext:           dial,
		TLSHandshakeTimeout:   10 * time.Second,
		ResponseHeaderTimeout: headerTimeout,
		IdleConnTimeout:       30 * time.Second,
		DisableCompression:    true,
	}
}

func dial(ctx context.Context, network, address string) (net.Conn, error) {
	c, err := (&net.Dialer{Timeout: 10 * time.Second}).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return earlyResponseConn{c}, nil
}

// earlyResponseConn ignores write errors caused by the peer closing the connection. A server that
// rejects an upload responds and hangs up without reading the body, and net/http would otherwise
// report a broken pipe instead of that response.
type earlyResponseConn struct{ net.Conn }

func (c earlyResponseConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	if errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET) {
		return len(p), nil // the reader sees the response or EOF
	}
	return n, err
}

// Reason describes a transport error without the URL or address that its text contains.
func Reason(ctx context.Context, err error) string {
	var (
		dns         *net.DNSError
		timeout     net.Error
		certificate *tls.CertificateVerificationError
		mismatch    *metal.FingerprintError
	)
	switch {
	case errors.Is(context.Cause(ctx), ErrStalled), errors.Is(err, ErrStalled):
		return "transfer stalled"
	case errors.Is(err, io.ErrUnexpectedEOF):
		return "unexpected EOF"
	case errors.As(err, &dns):
		return "DNS lookup failed"
	case errors.Is(err, syscall.ECONNREFUSED):
		return "connection refused"
	case errors.As(err, &certificate), errors.As(err, &mismatch):
		return "server certificate is not trusted"
	case errors.As(err, &timeout) && timeout.Timeout():
		return "request timed out"
	}
	return "connection failed"
}
