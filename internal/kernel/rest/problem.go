package rest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/store"
)

// Values of [Problem].Reason. The first seven are defined by the operator API specification.
const (
	ReasonBadRequest       = "BadRequest"
	ReasonUnauthorized     = "Unauthorized"
	ReasonForbidden        = "Forbidden"
	ReasonNotFound         = "NotFound"
	ReasonMethodNotAllowed = "MethodNotAllowed"
	ReasonConflict         = "Conflict"
	ReasonInternalError    = "InternalError"

	ReasonGone               = "Gone"
	ReasonPayloadTooLarge    = "PayloadTooLarge"
	ReasonTooManyRequests    = "TooManyRequests"
	ReasonServiceUnavailable = "ServiceUnavailable"
)

// Cause is one validation error. Field is a path such as "spec.plugins.cni.type", or a parameter
// name.
type Cause = meta.Cause

// Problem is an error that is shown to the client. Any handler may return one; each API renders it
// in its own envelope.
type Problem struct {
	// Status is the HTTP status code.
	Status int
	// Reason is a machine-readable code. It defaults to the standard reason for Status.
	Reason string
	// Message describes the error and, if there is one, the remedy.
	Message string
	Causes  []Cause
	// UsedBy lists the objects that prevent the request by using its target.
	UsedBy []meta.ObjectReference
	// Details is machine-readable data, for envelopes that support it.
	Details any
	// Subject names the target of the request in the audit log when the path does not. It is not
	// sent to the client.
	Subject string
	// SubjectKind is the stored kind of Subject, if the path does not imply it.
	SubjectKind string
	// Header holds extra response headers, such as Retry-After.
	Header http.Header
}

func (p *Problem) Error() string { return p.Message }

// BadRequest returns a 400 problem.
func BadRequest(format string, args ...any) *Problem {
	return newProblem(http.StatusBadRequest, ReasonBadRequest, format, args)
}

// Unauthorized returns a 401 problem.
func Unauthorized(format string, args ...any) *Problem {
	return newProblem(http.StatusUnauthorized, ReasonUnauthorized, format, args)
}

// Forbidden returns a 403 problem.
func Forbidden(format string, args ...any) *Problem {
	return newProblem(http.StatusForbidden, ReasonForbidden, format, args)
}

// InsufficientRole returns a 403 problem for a request that a higher role could make.
func InsufficientRole(format string, args ...any) *Problem {
	p := Forbidden(format, args...)
	p.Header = http.Header{}
	p.Header.Set("WWW-Authenticate", meta.InsufficientRoleChallenge)
	return p
}

// NotFound returns a 404 problem.
func NotFound(format string, args ...any) *Problem {
	return newProblem(http.StatusNotFound, ReasonNotFound, format, args)
}

// Conflict returns a 409 problem.
func Conflict(format string, args ...any) *Problem {
	return newProblem(http.StatusConflict, ReasonConflict, format, args)
}

// InUse returns the 409 problem for a request that has to wait until users are gone.
func InUse(users []meta.ObjectReference, format string, args ...any) *Problem {
	p := Conflict(format, args...)
	p.UsedBy = users
	return p
}

// Modified returns the 409 problem for an update with a stale resource version.
func Modified() *Problem { return Conflict("%s", store.ErrConflict.Error()) }

// Unavailable returns a 503 problem.
func Unavailable(format string, args ...any) *Problem {
	return newProblem(http.StatusServiceUnavailable, ReasonServiceUnavailable, format, args)
}

// TooMany returns a 429 problem with a Retry-After header of at least one second.
func TooMany(after time.Duration, format string, args ...any) *Problem {
	p := newProblem(http.StatusTooManyRequests, ReasonTooManyRequests, format, args)
	seconds := max(1, int64((after+time.Second-1)/time.Second)) // rounded up
	p.Header = http.Header{"Retry-After": {strconv.FormatInt(seconds, 10)}}
	return p
}

// Invalid returns a 400 problem that lists causes. It returns a nil *Problem if there are none, so
// check the result before assigning it to an error.
func Invalid(causes ...Cause) *Problem {
	if len(causes) == 0 {
		return nil
	}
	const shown = 3
	var b strings.Builder
	if len(causes) > 1 {
		fmt.Fprintf(&b, "%d errors: ", len(causes))
	}
	for i, c := range causes {
		if i == shown {
			fmt.Fprintf(&b, "; and %d more", len(causes)-shown)
			break
		}
		if i > 0 {
			b.WriteString("; ")
		}
		if c.Field != "" {
			b.WriteString(c.Field)
			b.WriteString(": ")
		}
		b.WriteString(c.Message)
	}
	return &Problem{Status: http.StatusBadRequest, Reason: ReasonBadRequest, Message: b.String(), Causes: causes[:min(len(causes), maxCauses)]}
}

func newProblem(status int, reason, format string, args []any) *Problem {
	return &Problem{Status: status, Reason: reason, Message: fmt.Sprintf(format, args...)}
}

var standardReasons = map[int]string{
	http.StatusUnauthorized:          ReasonUnauthorized,
	http.StatusForbidden:             ReasonForbidden,
	http.StatusNotFound:              ReasonNotFound,
	http.StatusMethodNotAllowed:      ReasonMethodNotAllowed,
	http.StatusConflict:              ReasonConflict,
	http.StatusGone:                  ReasonGone,
	http.StatusRequestEntityTooLarge: ReasonPayloadTooLarge,
	http.StatusTooManyRequests:       ReasonTooManyRequests,
	http.StatusServiceUnavailable:    ReasonServiceUnavailable,
}

// ReasonOf returns p.Reason, or the standard reason for p.Status if that is empty.
func ReasonOf(p *Problem) string {
	fallback := ReasonBadRequest
	if p.Status >= 500 {
		fallback = ReasonInternalError
	}
	return cmp.Or(p.Reason, standardReasons[p.Status], fallback)
}

// StoreProblem converts a store error to a problem, and returns nil for any other error. The text
// that err was wrapped with should name the object.
func StoreProblem(err error) *Problem {
	switch {
	case errors.Is(err, store.ErrUnavailable):
		p := Unavailable("the database is unavailable; try again")
		if errors.Is(err, store.ErrOutcomeUnknown) {
			p = Unavailable("the database became unavailable during the commit, so the outcome is unknown; check whether the change was made before you try again")
		}
		p.Header = http.Header{"Retry-After": {"2"}}
		return p
	case errors.Is(err, store.ErrConflict):
		return Modified()
	case errors.Is(err, store.ErrNotFound):
		return NotFound("%s", storeMessage(err, store.ErrNotFound))
	case errors.Is(err, store.ErrExists):
		return Conflict("%s", storeMessage(err, store.ErrExists))
	case errors.Is(err, store.ErrClaimed):
		return Conflict("%s", storeMessage(err, store.ErrClaimed))
	case errors.Is(err, store.ErrCompacted):
		return &Problem{Status: http.StatusGone, Reason: ReasonGone,
			Message: "resourceVersion is too old; restart the watch without resourceVersion"}
	case errors.Is(err, store.ErrFull):
		return Unavailable("the database's disk is full: nothing was changed; free space in the data directory of the server, or of PostgreSQL, and try again")
	case errors.Is(err, store.ErrCorrupt):
		return Unavailable("the server's database is corrupt or incomplete; its log explains how to restore it")
	case errors.Is(err, store.ErrClosed):
		return Unavailable("the server is shutting down; try again")
	}
	return nil
}

// storeMessage rewrites `tenant "prod": not found` as `tenant "prod" not found`.
func storeMessage(err, known error) string {
	return strings.Replace(err.Error(), ": "+known.Error(), " "+known.Error(), 1)
}

// Problem converts any error to a problem, and adds server-side failures to the access log.
func (a *API) Problem(ctx context.Context, err error) *Problem {
	if p, _ := errors.AsType[*Problem](err); p != nil {
		return p
	}
	if a.config.Problem != nil {
		if p := a.config.Problem(err); p != nil {
			return p
		}
	}
	p := StoreProblem(err)
	switch {
	case errors.Is(err, store.ErrFull), errors.Is(err, store.ErrCorrupt), errors.Is(err, store.ErrUnavailable):
		// These are faults of the server, so they are logged below.
	case p != nil:
		return p
	case errors.Is(err, ratelimit.ErrBusy):
		return TooMany(2*time.Second, "%s; try again", ratelimit.ErrBusy)
	case errors.Is(err, context.DeadlineExceeded):
		p = Unavailable("request timed out; try again")
	case errors.Is(err, context.Canceled):
		return cmp.Or(interruption(ctx), Unavailable("request was canceled; try again"))
	default:
		p = internalError(ctx)
	}
	requestFrom(ctx).failure = err
	return p
}

func internalError(ctx context.Context) *Problem {
	return newProblem(http.StatusInternalServerError, ReasonInternalError,
		"internal error; see the server log for request ID %s", []any{RequestID(ctx)})
}

// FailureEnvelope renders a problem as a [meta.Failure]. It is the default [Config].Envelope.
func FailureEnvelope(_ context.Context, p *Problem) any {
	f := &meta.Failure{Status: "failure", Message: p.Message, Reason: ReasonOf(p), Code: p.Status}
	if len(p.Causes) > 0 || len(p.UsedBy) > 0 {
		f.Details = &meta.FailureDetails{Causes: p.Causes, UsedBy: p.UsedBy}
	}
	return f
}
