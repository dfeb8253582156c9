package client

import (
	"context"
	"net/http"
	"net/url"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

func streamPath(node, stream string) string {
	return nodePath(node) + "/streams/" + url.PathEscape(stream)
}

// Streams lists a node's streams, sorted by name.
func (h Hub) Streams(ctx context.Context, node string) ([]hubv1.Stream, error) {
	return pages(ctx, h, nodePath(node)+"/streams", params{}, 0, func(s hubv1.Stream) string { return s.StreamID })
}

// AllStreams lists all streams, sorted by node and name.
func (h Hub) AllStreams(ctx context.Context) ([]hubv1.Stream, error) {
	return pages(ctx, h, api+"/streams", params{}, 0, func(s hubv1.Stream) string { return hubv1.StreamName(s.NodeID, s.StreamID) })
}

// Stream returns a stream.
func (h Hub) Stream(ctx context.Context, node, stream string) (*hubv1.Stream, error) {
	return fetch[hubv1.Stream](ctx, h.c, streamPath(node, stream), nil)
}

// SetDesiredState creates or updates a stream.
func (h Hub) SetDesiredState(ctx context.Context, node, stream string, want hubv1.DesiredState, o MutationOptions) (*hubv1.StreamAccepted, error) {
	return mutate[hubv1.StreamAccepted](ctx, h, http.MethodPut, streamPath(node, stream)+"/desired-state", want, o)
}

// AnnotateStream sets annotations of a stream and removes those whose value is nil.
func (h Hub) AnnotateStream(ctx context.Context, node, stream string, annotations map[string]*string, o MutationOptions) (*hubv1.Stream, error) {
	return mutate[hubv1.Stream](ctx, h, http.MethodPatch, streamPath(node, stream), hubv1.StreamPatch{Annotations: annotations}, o)
}

// RestartStream restarts a stream at most once. If actionID is empty, the server generates one.
func (h Hub) RestartStream(ctx context.Context, node, stream, actionID string, o MutationOptions) (*hubv1.StreamAccepted, error) {
	body := hubv1.RestartAction{ActionID: actionID}
	return mutate[hubv1.StreamAccepted](ctx, h, http.MethodPost, streamPath(node, stream)+"/actions/restart", body, o)
}

// RollbackConfig reverts a stream to the last config version that worked.
func (h Hub) RollbackConfig(ctx context.Context, node, stream string, o MutationOptions) (*hubv1.StreamAccepted, error) {
	return mutate[hubv1.StreamAccepted](ctx, h, http.MethodPost, streamPath(node, stream)+"/config/rollback", nil, o)
}

// LogOptions select a range of a stream's log.
type LogOptions struct {
	// After is the Next cursor of a previous response. Zero selects the last Limit lines.
	After int64
	// Limit is the maximum number of lines. Zero selects the server's default.
	Limit int
	// Wait is how long to wait for a line when there is none after the cursor.
	Wait time.Duration
}

// Logs fetches a stream's log from its node. See also [IsNodeUnavailable].
func (h Hub) Logs(ctx context.Context, node, stream string, o LogOptions) (*hubv1.StreamLogs, error) {
	q := params{"after": positive(o.After), "limit": positive(o.Limit), "wait": positive(o.Wait)}
	return call[hubv1.StreamLogs](ctx, h.c, request{Method: http.MethodGet, Path: streamPath(node, stream) + "/logs", Query: q, Wait: o.Wait})
}

// Metrics returns a stream's latest reported metrics.
func (h Hub) Metrics(ctx context.Context, node, stream string) (*hubv1.StreamMetrics, error) {
	return fetch[hubv1.StreamMetrics](ctx, h.c, streamPath(node, stream)+"/metrics", nil)
}

// MetricsHistory returns a stream's activity during about the last 15 minutes.
func (h Hub) MetricsHistory(ctx context.Context, node, stream string) (*hubv1.MetricsHistory, error) {
	return fetch[hubv1.MetricsHistory](ctx, h.c, streamPath(node, stream)+"/metrics/history", nil)
}
