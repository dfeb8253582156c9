package metal

import "net/netip"

// Correlation headers. A caller may set them, and every response carries them.
const (
	RequestIDHeader   = "X-Request-ID"
	OperationIDHeader = "X-Operation-ID"
)

// Error codes of [FailureDetail] and [Fault].
const (
	CodeInvalidRequest       = "invalid_request"
	CodeUnauthorized         = "unauthorized"
	CodeForbidden            = "forbidden"
	CodeNotFound             = "not_found"
	CodeConflict             = "conflict"
	CodeStaleFence           = "stale_fence"
	CodeInsufficientCapacity = "insufficient_capacity"
	CodeImageContentConflict = "image_content_conflict"
	CodeImageIntegrityFailed = "image_integrity_failed"
	CodeInternal             = "internal"
	CodeNotImplemented       = "not_implemented"
	CodeUnavailable          = "unavailable"
)

// Failure is the body of every error response.
type Failure struct {
	Error FailureDetail `json:"error" doc:"Why the request failed."`
}

// FailureDetail describes why a request failed.
type FailureDetail struct {
	Code        string `json:"code" doc:"Machine-readable error code." enum:"invalid_request,unauthorized,forbidden,not_found,conflict,stale_fence,insufficient_capacity,image_content_conflict,image_integrity_failed,internal,not_implemented,unavailable"`
	Message     string `json:"message" doc:"Human-readable description."`
	Retryable   bool   `json:"retryable" doc:"Whether the same request may succeed later."`
	RequestID   string `json:"request_id" doc:"The response's X-Request-ID header, which identifies the request in the host's log."`
	OperationID string `json:"operation_id" doc:"The response's X-Operation-ID header, which groups related requests."`
}

// Fault describes an asynchronous failure of a host, VM, snapshot or migration.
type Fault struct {
	Code    string      `json:"code" doc:"Machine-readable error code, as in error responses."`
	Message string      `json:"message" doc:"Human-readable description."`
	Reason  FaultReason `json:"reason,omitempty" enum:"unsupported_hardware,live_timeout,address_in_use,source_refused" doc:"Refines the code conflict: the destination of a migration cannot provide the VM's virtual hardware, the live transfer exceeded timeout_seconds or would pause the guest for too long, or something else on the LAN has the VM's public address. With any code, source_refused means that the source of a migration could not lock or snapshot the VM."`
	Address netip.Addr  `json:"address,omitzero" doc:"With the reason address_in_use, the address. It may be that of an earlier spec."`
}

// FaultReason distinguishes faults that have the same code but different remedies.
type FaultReason string

// Reasons for which a migration fails with [CodeConflict]. If a live migration failed for one of
// these reasons, a cold migration may still succeed.
const (
	ReasonUnsupportedHardware FaultReason = "unsupported_hardware"
	ReasonLiveTimeout         FaultReason = "live_timeout"
)

// ReasonAddressInUse refines [CodeConflict] for a VM whose public address belongs to something else.
const ReasonAddressInUse FaultReason = "address_in_use"

// ReasonSourceRefused marks a migration whose source could not lock or snapshot the VM, so that another
// destination would fail too. The code is the source's.
const ReasonSourceRefused FaultReason = "source_refused"
