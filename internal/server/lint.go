package server

import (
	"context"
	"errors"
	"net/http"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/lint"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/ratelimit"
)

func (s *Server) buildLinter(context.Context) error {
	s.linter = s.config.Hooks.Linter
	if s.linter != nil {
		return nil
	}
	// Wait and Time together stay below the 30 seconds after which clients time out.
	l := lint.New(lint.Config{
		Limits: lint.Limits{MemoryMiB: 48, StackMiB: 8, CPU: 10 * time.Second, Time: 15 * time.Second},
		Wait:   12 * time.Second, Logger: s.Logger,
	})
	s.addHealthCheck("linter", l.Health)
	s.workers = append(s.workers, l.Run)
	s.linter = userLinter{l}
	return nil
}

// userLinter lints on behalf of a request's user, if any, and converts failures to API errors.
type userLinter struct{ linter *lint.Linter }

func (u userLinter) Lint(ctx context.Context, engine hubv1.Engine, content string) ([]hubv1.Lint, error) {
	caller := "" // a controller
	if p := identity.FromContext(ctx); p != nil {
		caller = p.User
	}
	lints, err := u.linter.Lint(ctx, caller, engine, content)
	if err == nil || ctx.Err() != nil || errors.Is(err, ratelimit.ErrBusy) {
		return lints, err
	}
	p := problem.New(http.StatusServiceUnavailable, hubv1.CodeLinterUnavailable, err.Error(), nil)
	p.Header = http.Header{"Retry-After": {"2"}}
	return nil, p
}
