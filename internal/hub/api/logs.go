package api

import (
	"context"
	"errors"
	"net/http"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/rest"
)

const (
	maxLogLines = 1000
	maxLogWait  = 30 * time.Second
)

type (
	logsInput struct {
		StreamPath
		After int64  `query:"after" minimum:"0" doc:"Cursor from the next field of a previous response. 0 returns the most recent lines."`
		Limit int    `query:"limit" minimum:"1" default:"100" doc:"Maximum number of lines to return, capped at 1000."`
		Wait  string `query:"wait" doc:"How long to wait for a line when there is none: a duration such as 10s, at most 30s."`
	}
	logsOutput    struct{ Body hubv1.StreamLogs }
	metricsOutput struct{ Body hubv1.StreamMetrics }
	historyOutput struct{ Body hubv1.MetricsHistory }
)

func (s *service) registerLive(a *rest.API) {
	tag := routeGroup("Streams")
	logs := tag.get(streamPath+"/logs", "get-stream-logs", "Get a stream's logs")
	logs.Description = "Fetches the logs from the node. Returns 503 node_unavailable if the node is offline."
	rest.Register(a, logs, s.logs)
	rest.Register(a, tag.get(streamPath+"/metrics", "get-stream-metrics", "Get a stream's latest metrics"), s.metrics)
	rest.Register(a, tag.get(streamPath+"/metrics/history", "get-stream-metrics-history", "Get a stream's recent rates, health and resource use"), s.history)
}

func (s *service) logs(ctx context.Context, in *logsInput) (*logsOutput, error) {
	wait, err := parseWait(in.Wait)
	if err != nil {
		return nil, err
	}
	if _, err := s.stream(ctx, &in.StreamPath); err != nil {
		return nil, err
	}
	got, err := s.Live.Logs(ctx, in.Node, in.Stream, LogQuery{After: in.After, Limit: min(in.Limit, maxLogLines), Wait: wait})
	switch {
	case errors.Is(err, ErrNodeUnavailable):
		return nil, problem.New(http.StatusServiceUnavailable, hubv1.CodeNodeUnavailable,
			"node "+in.Node+" is unreachable; logs are available only while it is online", map[string]string{"node_id": in.Node})
	case errors.Is(err, ErrNoLog):
		return nil, rest.NotFound("node %q has no log for stream %q", in.Node, in.Stream)
	case err != nil:
		return nil, err
	}
	return &logsOutput{hubv1.StreamLogs{Items: nonNil(got.Lines), Next: got.Next}}, nil
}

func parseWait(text string) (time.Duration, error) {
	if text == "" {
		return 0, nil
	}
	wait, err := time.ParseDuration(text)
	if err != nil || wait < 0 || wait > maxLogWait {
		return 0, problem.Invalid(rest.Cause{Field: "wait", Message: "must be a duration from 0s to 30s"})
	}
	return wait, nil
}

func (s *service) metrics(ctx context.Context, in *StreamPath) (*metricsOutput, error) {
	if _, err := s.stream(ctx, in); err != nil {
		return nil, err
	}
	out := hubv1.StreamMetrics{NodeID: in.Node, StreamID: in.Stream, LagMessages: -1}
	if m, ok := s.Live.Metrics(in.Node, in.Stream); ok {
		at := m.ReportedAt.UTC()
		out.ReportedAt, out.Metrics = &at, m.Counters
		out.InputPerSecond = rate(m, func(c *hubv1.Metrics) int64 { return c.InputMessages })
		out.OutputPerSecond = rate(m, func(c *hubv1.Metrics) int64 { return c.OutputMessages })
		out.ErrorsPerSecond = rate(m, func(c *hubv1.Metrics) int64 { return c.Errors })
	}
	return &metricsOutput{out}, nil
}

func (s *service) history(ctx context.Context, in *StreamPath) (*historyOutput, error) {
	if _, err := s.stream(ctx, in); err != nil {
		return nil, err
	}
	return &historyOutput{hubv1.MetricsHistory{NodeID: in.Node, StreamID: in.Stream, Items: nonNil(s.Live.History(in.Node, in.Stream))}}, nil
}

// rate returns a counter's increase per second. A decrease is treated as a reset to zero.
func rate(m StreamMetrics, counter func(*hubv1.Metrics) int64) float64 {
	elapsed := m.ReportedAt.Sub(m.BeforeAt).Seconds()
	if m.BeforeAt.IsZero() || elapsed <= 0 {
		return 0
	}
	now, before := counter(&m.Counters), counter(&m.Before)
	if now < before {
		before = 0
	}
	return float64(now-before) / elapsed
}
