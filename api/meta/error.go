package meta

// Cause is one validation error in a request.
type Cause struct {
	Field   string `json:"field" doc:"The path of the invalid field, such as spec.talosVersion."`
	Message string `json:"message" doc:"What is wrong with the field."`
}

// Failure is the error envelope of the operator API.
type Failure struct {
	Status  string          `json:"status" enum:"failure" doc:"Always failure."`
	Message string          `json:"message" doc:"Human-readable description of the error."`
	Reason  string          `json:"reason" doc:"Machine-readable error code." enum:"NotFound,Conflict,BadRequest,Forbidden,Unauthorized,InternalError,MethodNotAllowed,Gone,PayloadTooLarge,TooManyRequests,ServiceUnavailable"`
	Code    int             `json:"code" doc:"HTTP status code."`
	Details *FailureDetails `json:"details,omitempty" doc:"The validation errors or the objects in the way, if there are any."`
}

// InsufficientRoleChallenge is the WWW-Authenticate header of a 403 response to a request that a
// higher role could make. See RFC 6750, section 3.1.
const InsufficientRoleChallenge = `Bearer error="insufficient_scope"`

// FailureDetails says why a request was refused.
type FailureDetails struct {
	Causes []Cause           `json:"causes,omitempty" doc:"One entry for each validation error."`
	UsedBy []ObjectReference `json:"usedBy,omitempty" doc:"The objects that prevent the request by using its target."`
}
