package agent

import (
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/client/internal/dial"
)

// Error is an error response from the hub.
type Error struct {
	Status        int
	Code          string
	Message       string
	CorrelationID string
	// RetryAfter is the Retry-After header, or 0 if absent.
	RetryAfter time.Duration
	Details    json.RawMessage
}

func (e *Error) Error() string { return e.Message }

// Challenge returns the challenge of an [agentv1.CodeChallenge] error, or "".
func (e *Error) Challenge() string {
	var d struct {
		Challenge string `json:"challenge"`
	}
	_ = json.Unmarshal(e.Details, &d) // other codes have other details
	return d.Challenge
}

// Cursor returns the hub's latest cursor from an [agentv1.CodeStaleReport] error.
func (e *Error) Cursor() agentv1.Cursor {
	var c agentv1.Cursor
	_ = json.Unmarshal(e.Details, &c) // other codes have other details
	return c
}

// HasCode reports whether err is an [*Error] with one of the given codes.
func HasCode(err error, codes ...string) bool {
	var e *Error
	return errors.As(err, &e) && slices.Contains(codes, e.Code)
}

// FingerprintError means that the server's certificate does not match the pinned fingerprint.
type FingerprintError = dial.FingerprintError

// ConnectError means that no response arrived. The hub may still have processed the request.
type ConnectError struct {
	Server string
	Err    error
}

func (e *ConnectError) Error() string {
	if e.Untrusted() {
		return fmt.Sprintf("the certificate of %s is not trusted: %v", e.Server, e.Err)
	}
	return fmt.Sprintf("cannot reach the hub at %s: %v", e.Server, e.Err)
}

func (e *ConnectError) Unwrap() error { return e.Err }

// Untrusted reports whether certificate verification failed.
func (e *ConnectError) Untrusted() bool {
	var verify *tls.CertificateVerificationError
	var pinned *FingerprintError
	return errors.As(e.Err, &verify) || errors.As(e.Err, &pinned)
}

func decodeError(in call, resp *http.Response, body []byte) error {
	e := &Error{Status: resp.StatusCode, RetryAfter: retryAfter(resp.Header)}
	env := hubv1.Problem{Details: &e.Details}
	if json.Unmarshal(body, &env) == nil && env.Code != "" && env.Message != "" {
		e.Code, e.Message, e.CorrelationID = env.Code, env.Message, env.CorrelationID
		return e
	}
	// The response came from a proxy or from a server that is not a hub.
	e.Details = nil
	e.Code = strings.ToLower(strings.ReplaceAll(http.StatusText(resp.StatusCode), " ", "_"))
	if e.Code == "" {
		e.Code = fmt.Sprintf("http_%d", resp.StatusCode)
	}
	e.Message = fmt.Sprintf("%s %s: server returned %s", in.method, in.path, resp.Status)
	return e
}
