package agentapi

import (
	"context"
	"net/http"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type respondInput struct {
	ID   string `path:"request_id" doc:"Request ID from the poll response."`
	Body agentv1.Response
}

const (
	maxResponseBody = 4 << 20
	maxLines        = 10_000
)

func (s *service) registerRequests() {
	rest.Register(s.api, rest.Operation{
		Method: http.MethodPost, Path: Prefix + "/requests/{request_id}", ID: "respond-to-request", Access: rest.Edit, MaxBody: maxResponseBody,
		Summary: "Respond to a request about a log, a config or stored messages", Tags: []string{"Commands"}, Quiet: true,
	}, s.respond)
}

func (s *service) respond(ctx context.Context, in *respondInput) (*struct{}, error) {
	if len(in.Body.Lines) > maxLines {
		return nil, hub.Invalid("lines", "must have at most %d items", maxLines)
	}
	if in.Body.Next < 0 {
		return nil, hub.Invalid("next", "must not be negative")
	}
	// The callback is empty because only view's check of the session is needed.
	if err := s.view(ctx, func(store.Reader, *hub.Node) error { return nil }); err != nil {
		return nil, err
	}
	c := sessionOf(ctx)
	if !s.Presence.Respond(c.Subject, c.NodeUID, in.ID, in.Body) {
		return nil, rest.NotFound("request %q is no longer pending", in.ID)
	}
	return nil, nil
}
