package httpapi

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"syscall"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client/internal/dial"
)

// ErrorResponse is a response with a status of 300 or more. It may come from a proxy, so its body
// need not be in the API's format.
type ErrorResponse struct {
	StatusCode int
	Header     http.Header
	Body       []byte
	// BodyErr is not nil if Body is incomplete.
	BodyErr error
	// RetryAfter is the value of the Retry-After header, or 0.
	RetryAfter time.Duration
	// Summary names the request and the status. It serves as the message if Body has none.
	Summary string
}

func (c *Client) responseError(ctx context.Context, r Request, resp *http.Response) error {
	e := &ErrorResponse{
		StatusCode: resp.StatusCode,
		Header:     resp.Header,
		Summary:    fmt.Sprintf("%s: the server returned %s", r, resp.Status),
	}
	e.Body, e.BodyErr = c.readBody(ctx, r, resp.Body, c.MaxErrorBytes)
	if seconds, err := strconv.Atoi(resp.Header.Get("Retry-After")); err == nil && seconds > 0 {
		e.RetryAfter = time.Duration(seconds) * time.Second
	}
	return c.DecodeError(e)
}

// TransportError classifies an error from sending a request or reading a response. It returns the
// cause of ctx if ctx has ended, and otherwise a [*ConnectError].
func (c *Client) TransportError(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	if withURL, ok := errors.AsType[*url.Error](err); ok {
		err = withURL.Err
	}
	return c.connectError(err)
}

func (c *Client) connectError(err error) error {
	return &ConnectError{Server: c.Server, Err: err, peer: c.Peer}
}

// ConnectError means that no complete response arrived. The server may still have processed the
// request.
type ConnectError struct {
	// Server is the base URL of the server.
	Server string
	Err    error

	peer string
}

func (e *ConnectError) Error() string {
	if e.Untrusted() {
		return fmt.Sprintf("the certificate of %s is not trusted: %v", e.Server, e.Err)
	}
	return fmt.Sprintf("cannot reach the %s at %s: %v", cmp.Or(e.peer, "server"), e.Server, e.Err)
}

func (e *ConnectError) Unwrap() error { return e.Err }

// Refused reports whether the connection was refused.
func (e *ConnectError) Refused() bool { return errors.Is(e.Err, syscall.ECONNREFUSED) }

// Untrusted reports whether the server's certificate failed verification.
func (e *ConnectError) Untrusted() bool {
	var unverified *tls.CertificateVerificationError
	var mismatch *dial.FingerprintError
	return errors.As(e.Err, &unverified) || errors.As(e.Err, &mismatch)
}

// Certificate returns the certificate that failed verification, or nil if it is unknown.
func (e *ConnectError) Certificate() *x509.Certificate {
	var unverified *tls.CertificateVerificationError
	if errors.As(e.Err, &unverified) && len(unverified.UnverifiedCertificates) > 0 {
		return unverified.UnverifiedCertificates[0]
	}
	return nil
}

// MessageWithCauses returns message, followed by any causes that it does not already include.
func MessageWithCauses(message string, causes []meta.Cause) string {
	text := message
	separator := ": "
	for _, c := range causes {
		if strings.Contains(message, c.Message) {
			continue
		}
		text += separator
		if c.Field != "" {
			text += c.Field + ": "
		}
		text += c.Message
		separator = "; "
	}
	return text
}
