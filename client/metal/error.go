package metal

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"

	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/internal/httpapi"
)

// Error is an error response. If the body is not an API error, Code is empty and Message holds the
// body's text.
type Error struct {
	StatusCode int
	metalv1.FailureDetail
}

func (e *Error) Error() string { return fmt.Sprintf("%s (HTTP %d)", e.Message, e.StatusCode) }

// ErrorCode returns the API error code of err, such as [metalv1.CodeNotFound], or "" if it has none.
func ErrorCode(err error) string {
	if e, ok := errors.AsType[*Error](err); ok {
		return e.Code
	}
	return ""
}

// ConnectError means that no complete response arrived. The host may still have processed the
// request. Its field Server is the URL, and Err is the cause. The methods Refused and Untrusted
// identify common causes, and Certificate returns the certificate that was not trusted.
type ConnectError = httpapi.ConnectError

// decodeError accepts the error formats of metald and, for [Region], of the Freehold server.
func decodeError(resp *httpapi.ErrorResponse) error {
	var fromServer meta.Failure
	if err := json.Unmarshal(resp.Body, &fromServer); err == nil && fromServer.Reason != "" {
		detail := metalv1.FailureDetail{Code: fromServer.Reason, Message: fromServer.Message}
		if fromServer.Details != nil {
			detail.Message = httpapi.MessageWithCauses(fromServer.Message, fromServer.Details.Causes)
		}
		return &Error{StatusCode: resp.StatusCode, FailureDetail: detail}
	}
	var fromHost metalv1.Failure
	if err := json.Unmarshal(resp.Body, &fromHost); err != nil || fromHost.Error.Code == "" {
		fromHost.Error.Message = cmp.Or(strings.TrimSpace(string(resp.Body)), http.StatusText(resp.StatusCode))
	}
	return &Error{StatusCode: resp.StatusCode, FailureDetail: fromHost.Error}
}
