package api

import (
	"context"
	"net/http"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
)

type healthOutput struct{ Body metalv1.Health }

// registerPublic must be called last, because it renders the documentation of all routes.
func (s *Server) registerPublic() {
	const tag = "Host"
	public := func(path, id, summary string) rest.Operation {
		op := route(tag, http.MethodGet, path, id, 0, summary, "")
		op.Access = rest.Public
		return op
	}
	rest.Register(s.api, public("/health", "health", "Check liveness"), func(context.Context, *struct{}) (*healthOutput, error) {
		return &healthOutput{metalv1.Health{Status: "ok"}}, nil
	})
	page := public("/docs", "docs", "Get the API documentation")
	document := public("/docs/swagger.json", "openapi", "Get the OpenAPI document")
	page.Produces = "text/html"
	document.Produces = "application/json"
	// The documentation includes these two routes, so register them first and fill in their bodies later.
	var pageBytes, documentBytes []byte
	s.api.Handle(page, static("text/html; charset=utf-8", &pageBytes))
	s.api.Handle(document, static("application/json", &documentBytes))
	documentBytes, err := s.Document()
	if err == nil {
		pageBytes, err = renderPage(s.api.OpenAPI())
	}
	if err != nil {
		panic("api: " + err.Error()) // a programming error: the input is static
	}
}

func static(mediaType string, body *[]byte) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		h := w.Header()
		h.Set("Content-Type", mediaType)
		h.Set("Content-Security-Policy", "default-src 'none'; style-src 'unsafe-inline'")
		_, _ = w.Write(*body)
	})
}
