package api

import (
	"context"
	"net/http"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
)

type processLogOutput struct{ Body meta.ProcessLog }

func (s *Server) registerLog() {
	op := route("Host", http.MethodGet, "/v1/log", "get-log", 0, "Get the recent log of metald", "It begins no earlier than the start of the process.")
	rest.Register(s.api, op, func(context.Context, *struct{}) (*processLogOutput, error) {
		return &processLogOutput{s.Log()}, nil
	})
}
