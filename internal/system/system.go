// Package system serves the liveness, readiness, version, status, log and metrics endpoints.
package system

import (
	"context"
	"net/http"
	"runtime"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
)

// Config configures the system endpoints.
type Config struct {
	Version  string
	OpenTofu string
	Health   *Health
	// Leader, if set, returns the components that only the leader among replicas runs.
	Leader func(context.Context) []meta.ComponentStatus
	// Fingerprint is that of the server's certificate, if it is self-signed.
	Fingerprint string
	// Metrics, if set, is served at /metrics.
	Metrics prometheus.Gatherer
	// Log returns the recent log of the process, and Replica is its name among replicas.
	Log     func() meta.ProcessLog
	Replica string
}

// Probe is the response to a successful liveness or readiness probe.
type Probe struct {
	Status string            `json:"status" enum:"ok" doc:"Always ok. A failed probe returns an error instead."`
	Checks map[string]string `json:"checks,omitempty" doc:"The result of each readiness check, by component."`
}

type (
	probeOutput   struct{ Body Probe }
	statusOutput  struct{ Body meta.ServerStatus }
	versionOutput struct{ Body meta.ServerVersion }
	logOutput     struct{ Body meta.ProcessLog }
)

const (
	ok      = "ok"
	failing = "failing"
)

// Register adds /healthz, /readyz, /version, /api/v1/status, the log routes and /metrics.
func Register(a *rest.API, c Config) {
	version := meta.ServerVersion{Version: c.Version, GoVersion: runtime.Version(), Platform: runtime.GOOS + "/" + runtime.GOARCH, OpenTofu: c.OpenTofu}
	started := time.Now().UTC().Truncate(time.Second)
	op := func(path, id string, access rest.Access, summary string) rest.Operation {
		return rest.Operation{Method: http.MethodGet, Path: path, ID: id, Access: access, Summary: summary, Tags: []string{"System"}, AnyReplica: true}
	}
	rest.Register(a, op("/healthz", "get-health", rest.Public, "Check liveness"), func(context.Context, *struct{}) (*probeOutput, error) {
		return &probeOutput{Body: Probe{Status: ok}}, nil
	})
	ready := op("/readyz", "get-readiness", rest.Public, "Check readiness")
	ready.Description = "Returns 200 if all required components are healthy, or 503 with a list of those that are not."
	rest.Register(a, ready, func(ctx context.Context, _ *struct{}) (*probeOutput, error) {
		checks := map[string]string{}
		var causes []rest.Cause
		components, err := c.Health.Check(ctx, func(p Checker) bool { return p.Required })
		if err != nil {
			return nil, err
		}
		for _, found := range components {
			checks[found.Name] = found.Status
			if found.Status != ok {
				causes = append(causes, rest.Cause{Field: found.Name, Message: found.Message})
			}
		}
		if len(causes) > 0 {
			p := rest.Unavailable("not ready: %s: %s", causes[0].Field, causes[0].Message)
			p.Causes = causes
			return nil, p
		}
		return &probeOutput{Body: Probe{Status: ok, Checks: checks}}, nil
	})
	rest.Register(a, op("/version", "get-version", rest.Public, "Get the server version"), func(context.Context, *struct{}) (*versionOutput, error) {
		return &versionOutput{Body: version}, nil
	})
	rest.Register(a, op("/api/v1/status", "get-status", rest.View, "Get the server status"), func(ctx context.Context, _ *struct{}) (*statusOutput, error) {
		components, err := c.Health.Check(ctx, all)
		if err != nil {
			return nil, err
		}
		if c.Leader != nil {
			components = append(components, c.Leader(ctx)...)
		}
		s := meta.ServerStatus{Status: ok, Components: components, StartedAt: started, Version: version}
		if slices.ContainsFunc(s.Components, func(c meta.ComponentStatus) bool { return c.Status != ok }) {
			s.Status = "degraded"
		}
		if rest.Request(ctx).Header.Get("X-Forwarded-For") == "" { // a proxy has its own certificate
			s.Fingerprint = c.Fingerprint
		}
		return &statusOutput{Body: s}, nil
	})
	readLog := func(context.Context, *struct{}) (*logOutput, error) {
		log := c.Log()
		log.Replica = c.Replica
		return &logOutput{Body: log}, nil
	}
	rest.Register(a, op(meta.ServerLogPath, "get-server-log", rest.Admin, "Get the recent log of this server"), readLog)
	leaderLog := op(meta.LeaderLogPath, "get-leader-log", rest.Admin, "Get the recent log of the server that runs the controllers")
	leaderLog.AnyReplica = false
	rest.Register(a, leaderLog, readLog)
	if c.Metrics != nil {
		metrics := op("/metrics", "get-metrics", rest.View, "Prometheus metrics")
		metrics.Hidden = true
		a.Handle(metrics, promhttp.HandlerFor(c.Metrics, promhttp.HandlerOpts{}))
	}
}
