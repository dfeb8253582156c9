// Package hub defines the wire types of the Hub operator API: nodes, streams, operations and config
// versions. Import it as hubv1.
package hub

// Problem is the error response of the operator API and the agent API.
type Problem struct {
	Code          string `json:"code" doc:"Machine-readable error code."`
	Message       string `json:"message" doc:"Human-readable error message."`
	CorrelationID string `json:"correlation_id" doc:"Identifies the request in the server log and the audit log. Same as the X-Correlation-ID header."`
	Details       any    `json:"details,omitempty" doc:"Depends on the code: fields or lints for bad_request and validation_failed, generations for generation_conflict."`
}

// ValidationDetails are the details of [CodeBadRequest] and [CodeValidationFailed].
type ValidationDetails struct {
	Fields []FieldError `json:"fields" doc:"The invalid fields."`
}

// FieldError describes one invalid field of a request.
type FieldError struct {
	Field   string `json:"field,omitempty" doc:"The path of the field."`
	Message string `json:"message" doc:"What is wrong with the field."`
}

// Values of [Problem.Code]. Each code maps to one HTTP status.
const (
	CodeBadRequest            = "bad_request"
	CodeValidationFailed      = "validation_failed"
	CodeUnauthorized          = "unauthorized"
	CodeForbidden             = "forbidden"
	CodeNotFound              = "not_found"
	CodeMethodNotAllowed      = "method_not_allowed"
	CodeRequestTimeout        = "request_timeout"
	CodeConflict              = "conflict"
	CodeGenerationConflict    = "generation_conflict"
	CodeIdempotencyKeyReused  = "idempotency_key_reused"
	CodeOperationTerminal     = "operation_terminal"
	CodeStreamNotRunning      = "stream_not_running"
	CodeNodeDeleting          = "node_deleting"
	CodeGone                  = "gone"
	CodePayloadTooLarge       = "payload_too_large"
	CodeRateLimited           = "rate_limited"
	CodeRepositoryUnavailable = "repository_unavailable"
	CodeNodeUnavailable       = "node_unavailable"
	CodeOutcomeUnknown        = "outcome_unknown"
	CodeLinterUnavailable     = "linter_unavailable"
	CodeInternal              = "internal"
)
