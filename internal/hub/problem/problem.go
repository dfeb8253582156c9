// Package problem builds the error responses of the Hub's operator and agent APIs.
package problem

import (
	"context"
	"net/http"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/rest"
)

// CorrelationHeader carries the correlation ID in requests and responses.
const CorrelationHeader = "X-Correlation-ID"

// defaultCodes apply to problems that have no Hub error code.
var defaultCodes = map[int]string{
	http.StatusBadRequest:            hubv1.CodeBadRequest,
	http.StatusUnauthorized:          hubv1.CodeUnauthorized,
	http.StatusForbidden:             hubv1.CodeForbidden,
	http.StatusNotFound:              hubv1.CodeNotFound,
	http.StatusMethodNotAllowed:      hubv1.CodeMethodNotAllowed,
	http.StatusRequestTimeout:        hubv1.CodeRequestTimeout,
	http.StatusConflict:              hubv1.CodeConflict,
	http.StatusGone:                  hubv1.CodeGone,
	http.StatusPreconditionFailed:    hubv1.CodeGenerationConflict,
	http.StatusRequestEntityTooLarge: hubv1.CodePayloadTooLarge,
	http.StatusUnprocessableEntity:   hubv1.CodeValidationFailed,
	http.StatusTooManyRequests:       hubv1.CodeRateLimited,
	http.StatusServiceUnavailable:    hubv1.CodeRepositoryUnavailable,
}

// New returns a problem with a Hub error code.
func New(status int, code, message string, details any) *rest.Problem {
	return &rest.Problem{Status: status, Reason: code, Message: message, Details: details}
}

// Invalid returns a 422 error that lists the invalid fields, or nil if there are none.
func Invalid(causes ...rest.Cause) error {
	if len(causes) == 0 {
		return nil
	}
	return validationFailed(causes)
}

func validationFailed(causes []rest.Cause) *rest.Problem {
	p := rest.Invalid(causes...)
	p.Status = http.StatusUnprocessableEntity
	p.Reason = hubv1.CodeValidationFailed
	return p
}

// Code returns the Hub error code of p. Problems from package rest, whose reasons are capitalized,
// get the default code for their status.
func Code(p *rest.Problem) string {
	if p.Reason != "" && p.Reason[0] >= 'a' && p.Reason[0] <= 'z' {
		return p.Reason
	}
	if code, ok := defaultCodes[p.Status]; ok {
		return code
	}
	if p.Status >= 500 {
		return hubv1.CodeInternal
	}
	return hubv1.CodeBadRequest
}

// Envelope returns the response body for p. It is the Envelope function of [rest.Config].
func Envelope(ctx context.Context, p *rest.Problem) any {
	e := &hubv1.Problem{Code: Code(p), Message: p.Message, CorrelationID: rest.RequestID(ctx), Details: p.Details}
	if e.Details == nil && len(p.Causes) > 0 {
		fields := make([]hubv1.FieldError, len(p.Causes))
		for i, c := range p.Causes {
			fields[i] = hubv1.FieldError{Field: c.Field, Message: c.Message}
		}
		e.Details = hubv1.ValidationDetails{Fields: fields}
	}
	return e
}
