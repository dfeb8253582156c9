package apitest

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"

	"freehold.dev/freehold/api/meta"
)

// WantFailure checks an error response of the resource API. If fields are given, its causes must
// name exactly those.
func (r *Response) WantFailure(status int, reason string, fields ...string) *Response {
	r.T.Helper()
	got := meta.Failure{Details: &meta.FailureDetails{}}
	r.decodeError(status, &got)
	if got.Status != "failure" || got.Code != status || got.Reason != reason || got.Message == "" {
		r.T.Errorf("%s: got %s, want a failure with reason %s", r.Request, r.Body, reason)
	}
	r.checkCauses(got.Details.Causes, fields)
	return r
}

// WantHubError checks an error response of the Hub API. If fields are given, its details must name
// exactly those.
func (r *Response) WantHubError(status int, code string, fields ...string) *Response {
	r.T.Helper()
	var got struct {
		Code          string          `json:"code"`
		Message       string          `json:"message"`
		CorrelationID string          `json:"correlation_id"`
		Details       json.RawMessage `json:"details"`
	}
	r.decodeError(status, &got)
	if got.Code != code || got.Message == "" {
		r.T.Errorf("%s: got %s, want code %s and a message", r.Request, r.Body, code)
	}
	r.checkID("X-Correlation-ID", got.CorrelationID)
	if len(fields) > 0 {
		var details struct{ Fields []meta.Cause }
		if err := json.Unmarshal(got.Details, &details); err != nil {
			r.T.Fatalf("%s: decode the details: %v: %s", r.Request, err, r.Body)
		}
		r.checkCauses(details.Fields, fields)
	}
	return r
}

// WantMetalError checks an error response of the Metal API. Its message must contain each of the
// words.
func (r *Response) WantMetalError(status int, code string, retryable bool, words ...string) *Response {
	r.T.Helper()
	var envelope struct {
		Error struct {
			Code        string `json:"code"`
			Message     string `json:"message"`
			Retryable   *bool  `json:"retryable"`
			RequestID   string `json:"request_id"`
			OperationID string `json:"operation_id"`
		} `json:"error"`
	}
	r.decodeError(status, &envelope)
	got := envelope.Error
	if got.Code != code || got.Message == "" {
		r.T.Errorf("%s: got %s, want code %s and a message", r.Request, r.Body, code)
	}
	if got.Retryable == nil || *got.Retryable != retryable {
		r.T.Errorf("%s: got %s, want retryable %v", r.Request, r.Body, retryable)
	}
	r.checkID("X-Request-ID", got.RequestID)
	r.checkID("X-Operation-ID", got.OperationID)
	for _, word := range words {
		if !strings.Contains(got.Message, word) {
			r.T.Errorf("%s: message %q does not contain %q", r.Request, got.Message, word)
		}
	}
	return r
}

// decodeError checks the status code and the content type, and decodes a body that must have no
// unknown fields.
func (r *Response) decodeError(status int, out any) {
	r.T.Helper()
	r.Want(status)
	if got := r.Header.Get("Content-Type"); got != "application/json" {
		r.T.Errorf("%s: Content-Type is %q, want application/json", r.Request, got)
	}
	decoder := json.NewDecoder(bytes.NewReader(r.Body))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(out); err != nil {
		r.T.Fatalf("%s: decode the error: %v: %s", r.Request, err, r.Body)
	}
}

// checkID checks that an ID from the body is set and equals the named header.
func (r *Response) checkID(header, id string) {
	r.T.Helper()
	if want := r.Header.Get(header); id == "" || id != want {
		r.T.Errorf("%s: %s is %q, and the body has %q", r.Request, header, want, id)
	}
}

// checkCauses checks that each cause has a message. If fields is not empty, the causes must name
// exactly those, in any order.
func (r *Response) checkCauses(causes []meta.Cause, fields []string) {
	r.T.Helper()
	var got []string
	for _, cause := range causes {
		got = append(got, cause.Field)
		if cause.Message == "" {
			r.T.Errorf("%s: the error for field %s has no message", r.Request, cause.Field)
		}
	}
	slices.Sort(got)
	want := slices.Sorted(slices.Values(fields))
	if len(want) > 0 && !slices.Equal(got, want) {
		r.T.Errorf("%s: the error names the fields %q, want %q: %s", r.Request, got, want, r.Body)
	}
}
