package problem

import (
	"errors"
	"net/http"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/idempotency"
	"freehold.dev/freehold/internal/kernel/rest"
)

// conflictDetails are the details of generation_conflict.
type conflictDetails struct {
	// Expected is omitted for "If-Match: *".
	Expected *int64   `json:"expected_generation,omitempty"`
	Current  int64    `json:"current_generation"`
	Resource resource `json:"resource"`
}

type resource struct {
	Node   string `json:"node_id"`
	Stream string `json:"stream_id"`
}

// FromError maps a Hub error to an API error. It returns nil for other errors.
func FromError(err error) *rest.Problem {
	var (
		notFound    *hub.NotFoundError
		stale       *hub.GenerationConflictError
		terminal    *hub.TerminalError
		notPlaced   *hub.NotPlacedError
		staleReport *hub.StaleReportError
		invalid     *hub.ValidationError
	)
	switch {
	case errors.As(err, &notFound):
		return New(http.StatusNotFound, hubv1.CodeNotFound, notFound.Error(), nil)
	case errors.As(err, &stale):
		return New(http.StatusPreconditionFailed, hubv1.CodeGenerationConflict, stale.Error(), conflictOf(stale))
	case errors.As(err, &notPlaced):
		return New(http.StatusConflict, hubv1.CodeConflict, notPlaced.Error(), nil)
	case errors.As(err, &terminal):
		return New(http.StatusConflict, hubv1.CodeOperationTerminal, terminal.Error(),
			map[string]any{"intent_id": terminal.IntentID, "state": terminal.State})
	case errors.As(err, &staleReport):
		return New(http.StatusConflict, agentv1.CodeStaleReport, staleReport.Error(),
			agentv1.Cursor{BootSeq: staleReport.Cursor.Boot.Seq, ReportSeq: staleReport.Cursor.ReportSeq})
	case errors.As(err, &invalid):
		return validationFailed([]rest.Cause{{Field: invalid.Field, Message: invalid.Message}})
	}
	return fromSentinel(err)
}

func fromSentinel(err error) *rest.Problem {
	for _, known := range []struct {
		err    error
		status int
		code   string
	}{
		{hub.ErrNotRunning, http.StatusConflict, hubv1.CodeStreamNotRunning},
		{hub.ErrNodeDeleting, http.StatusConflict, hubv1.CodeNodeDeleting},
		{hub.ErrNodeExists, http.StatusConflict, hubv1.CodeConflict},
		{hub.ErrDiverged, http.StatusConflict, hubv1.CodeConflict},
		{hub.ErrNoRollback, http.StatusConflict, hubv1.CodeConflict},
		{hub.ErrBadMatch, http.StatusBadRequest, hubv1.CodeBadRequest},
		{idempotency.ErrReused, http.StatusConflict, hubv1.CodeIdempotencyKeyReused},
		{hub.ErrFullReportRequired, http.StatusConflict, agentv1.CodeFullReportRequired},
		{hub.ErrInvalidEnrollment, http.StatusForbidden, agentv1.CodeEnrollmentRefused},
		{hub.ErrInvalidNodeToken, http.StatusForbidden, agentv1.CodeEnrollmentRefused},
		{hub.ErrNameTaken, http.StatusConflict, hubv1.CodeConflict},
		{hub.ErrNotEnrolled, http.StatusUnauthorized, agentv1.CodeNotEnrolled},
		{hub.ErrSessionSuperseded, http.StatusConflict, agentv1.CodeSessionSuperseded},
		{hub.ErrIdentityConflict, http.StatusConflict, agentv1.CodeIdentityConflict},
	} {
		if errors.Is(err, known.err) {
			return New(known.status, known.code, known.err.Error(), nil)
		}
	}
	return nil
}

func conflictOf(e *hub.GenerationConflictError) conflictDetails {
	c := conflictDetails{Current: e.Current, Resource: resource{e.Node, e.Resource}}
	if e.Expected >= 0 {
		c.Expected = &e.Expected
	}
	return c
}
