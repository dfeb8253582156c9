package agentapi

import (
	"errors"
	"net/http"
	"time"

	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// toProblem extends [problem.FromError]: a conflict between two requests of a node is retryable.
func toProblem(err error) *rest.Problem {
	if errors.Is(err, store.ErrConflict) {
		p := rest.Unavailable("node was modified concurrently; try again")
		p.Header = http.Header{"Retry-After": {"1"}}
		return p
	}
	return problem.FromError(err)
}

func tooMany(after time.Duration) *rest.Problem {
	return rest.TooMany(after, "too many failed attempts from this address; try again later")
}
