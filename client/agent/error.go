package agent

import (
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
	"freehold.dev/freehold/client/internal/httpapi"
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

// ConnectError means that no complete response arrived. The hub may still have processed the
// request. Its field Server is the URL, and Err is the cause. The methods Refused and Untrusted
// identify common causes, and Certificate returns the certificate that was not trusted.
type ConnectError = httpapi.ConnectError

func decodeError(resp *httpapi.ErrorResponse) error {
	if resp.BodyErr != nil {
		return resp.BodyErr // An agent acts on the code, so do not guess it from the status.
	}
	e := &Error{Status: resp.StatusCode, RetryAfter: resp.RetryAfter}
	problem := hubv1.Problem{Details: &e.Details}
	if err := json.Unmarshal(resp.Body, &problem); err == nil && problem.Code != "" && problem.Message != "" {
		e.Code = problem.Code
		e.Message = problem.Message
		e.CorrelationID = problem.CorrelationID
		return e
	}
	// The response came from a proxy or from a server that is not a hub.
	e.Details = nil
	e.Code = strings.ToLower(strings.ReplaceAll(http.StatusText(resp.StatusCode), " ", "_"))
	if e.Code == "" {
		e.Code = fmt.Sprintf("http_%d", resp.StatusCode)
	}
	e.Message = resp.Summary
	return e
}
