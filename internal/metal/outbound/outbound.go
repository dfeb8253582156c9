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
	"freehold.dev/freehold/internal/kernel/download"
)

// ErrStalled is the cancellation cause of a transfer that has stopped making progress.
var ErrStalled = errors.New("transfer stalled")

// UploadTransport is like [download.NewTransport], but returns the response of a server that rejects
// a request without reading its body.
func UploadTransport(headerTimeout time.Duration) *http.Transport {
	transport := download.NewTransport(headerTimeout)
	dial := transport.DialContext
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return earlyResponseConn{conn}, nil
	}
	return transport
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
		refused     *download.RefusedError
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
	case errors.As(err, &refused):
		return refused.Error()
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
