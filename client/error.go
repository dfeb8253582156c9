package client

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"net/http"
	"strings"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client/internal/dial"
	"freehold.dev/freehold/client/internal/httpapi"
)

// Error is an error response from the server.
type Error struct {
	// Code is the HTTP status code.
	Code int
	// Reason is a machine-readable cause, such as "NotFound" or, from the Hub, "generation_conflict".
	Reason  string
	Message string
	// Causes lists the invalid fields of a rejected request.
	Causes []meta.Cause
	// CorrelationID identifies the request in the server's log.
	CorrelationID string
	// RetryAfter is the value of the Retry-After header, or 0.
	RetryAfter time.Duration
	// Details is the raw details object of the response, or nil.
	Details json.RawMessage

	lints            []hubv1.Lint
	usedBy           []meta.ObjectReference
	insufficientRole bool
}

// Error returns the server's message, followed by any causes that it does not already include.
func (e *Error) Error() string {
	return httpapi.MessageWithCauses(e.Message, e.Causes)
}

// ConnectError means that no complete response arrived. The server may still have processed the
// request. Its field Server is the URL, and Err is the cause. The methods Refused and Untrusted
// identify common causes, and Certificate returns the certificate that was not trusted.
type ConnectError = httpapi.ConnectError

// FingerprintError means that the server's key does not match the pinned fingerprint.
type FingerprintError = dial.FingerprintError

func hasReason(err error, reason string) bool {
	var e *Error
	return errors.As(err, &e) && e.Reason == reason
}

func hasCode(err error, code int) bool {
	var e *Error
	return errors.As(err, &e) && e.Code == code
}

// IsNotFound reports whether the object or route does not exist.
func IsNotFound(err error) bool { return hasCode(err, http.StatusNotFound) }

// IsConflict reports whether the object was modified concurrently, already exists, or is being
// deleted.
func IsConflict(err error) bool { return hasCode(err, http.StatusConflict) }

// IsGone reports whether the revision that a watch resumes from was compacted.
func IsGone(err error) bool { return hasCode(err, http.StatusGone) }

// IsUnauthorized reports whether the token is missing, expired or revoked, or the password is
// wrong.
func IsUnauthorized(err error) bool { return hasCode(err, http.StatusUnauthorized) }

// IsForbidden reports whether the server does not permit the request. See also [IsInsufficientRole].
func IsForbidden(err error) bool { return hasCode(err, http.StatusForbidden) }

// IsInsufficientRole reports whether the request is forbidden because it requires a higher role.
func IsInsufficientRole(err error) bool {
	var e *Error
	return errors.As(err, &e) && e.insufficientRole
}

// UsedBy returns the objects that prevented a request, such as a deletion, by using its target.
func UsedBy(err error) []meta.ObjectReference {
	if e, ok := errors.AsType[*Error](err); ok {
		return e.usedBy
	}
	return nil
}

// IsInvalid reports whether the request failed validation; see [Error.Causes].
func IsInvalid(err error) bool { return hasCode(err, http.StatusBadRequest) }

// IsConnect reports whether err is a [*ConnectError].
func IsConnect(err error) bool {
	var e *ConnectError
	return errors.As(err, &e)
}

// envelope decodes both a [meta.Failure] and a [hubv1.Problem], whose code and details have
// different types.
type envelope struct {
	meta.Failure
	Code          json.RawMessage `json:"code"`
	CorrelationID string          `json:"correlation_id"`
	Details       json.RawMessage `json:"details"`
}

func (e envelope) toError() *Error {
	out := &Error{Reason: e.Reason, Message: e.Message, CorrelationID: e.CorrelationID, Details: e.Details}
	// The code is an HTTP status in a Failure, and a string in a Problem.
	if err := json.Unmarshal(e.Code, &out.Code); err != nil {
		_ = json.Unmarshal(e.Code, &out.Reason)
	}
	var details struct {
		meta.FailureDetails
		Fields []meta.Cause `json:"fields"`
		Lints  []hubv1.Lint `json:"lints"`
	}
	if json.Unmarshal(e.Details, &details) == nil {
		out.Causes = append(details.Causes, details.Fields...)
		out.usedBy = details.UsedBy
		out.lints = details.Lints
	}
	return out
}

// decodeError converts an error response from the server at host to an [*Error].
func decodeError(resp *httpapi.ErrorResponse, host string) error {
	e := &Error{Message: resp.Summary}
	var env envelope
	if err := json.Unmarshal(resp.Body, &env); err == nil && env.Message != "" {
		e = env.toError()
	} else if bytes.Contains(resp.Body, []byte("HTTP request to an HTTPS server")) { // sent by net/http
		e.Message = "the server requires HTTPS; log in to https://" + host
	}
	e.Code = resp.StatusCode
	if e.Reason == "" {
		e.Reason = strings.ReplaceAll(http.StatusText(e.Code), " ", "")
	}
	e.CorrelationID = cmp.Or(e.CorrelationID, resp.Header.Get(headerCorrelation), resp.Header.Get("X-Request-ID"))
	e.RetryAfter = resp.RetryAfter
	e.insufficientRole = resp.Header.Get("WWW-Authenticate") == meta.InsufficientRoleChallenge
	return e
}
