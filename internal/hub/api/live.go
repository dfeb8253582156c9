package api

import (
	"context"
	"errors"
	"fmt"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

// Live provides the node data that is not stored: heartbeats, metrics and logs.
type Live interface {
	// LastReport returns the time of the node's latest report since the server started, if any.
	LastReport(node string) (time.Time, bool)
	// Metrics returns the stream's latest metrics since the server started, if any.
	Metrics(node, stream string) (StreamMetrics, bool)
	// History returns the stream's recent activity, oldest first.
	History(node, stream string) []hubv1.MetricsPoint
	// Logs fetches log lines from the node. It returns [ErrNodeUnavailable] if the node is offline
	// or times out, and [ErrNoLog] if it has no log for the stream.
	Logs(ctx context.Context, node, stream string, q LogQuery) (agentv1.Response, error)
	// Call sends a request to the node at most once, and waits for the response. It returns
	// [ErrNoResponse] if the node may have received the request, and otherwise [ErrNodeUnavailable].
	Call(ctx context.Context, node string, r agentv1.Request) (agentv1.Response, error)
}

// Errors returned by [Live].
var (
	ErrNodeUnavailable = errors.New("node is unreachable")
	ErrNoResponse      = fmt.Errorf("%w: it did not respond", ErrNodeUnavailable)
	ErrNoLog           = errors.New("node has no log for this stream")
)

// StreamMetrics holds a stream's last two metric samples from the same boot.
type StreamMetrics struct {
	ReportedAt time.Time
	Counters   hubv1.Metrics
	// BeforeAt is the time of the previous sample, or zero if there is none. Before is zero if the
	// engine restarted in between.
	BeforeAt time.Time
	Before   hubv1.Metrics
}

// LogQuery selects a range of a log.
type LogQuery struct {
	// After is the cursor to resume from. Zero selects the last Limit lines.
	After int64
	Limit int
	// Wait is how long to wait for a line when there is none.
	Wait time.Duration
}

// Linter statically checks configurations.
type Linter interface {
	// Lint returns the errors and warnings in content as lints. Its error result is non-nil only if
	// the check itself failed.
	Lint(ctx context.Context, engine hubv1.Engine, content string) ([]hubv1.Lint, error)
}
