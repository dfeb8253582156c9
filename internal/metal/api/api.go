// Package api serves a VM host's HTTP APIs: one for Atlas, the regional controller ([New]), and one
// for other hosts, which coordinate migrations ([NewCoordination]).
//
// The package holds no durable state. A mutation validates its request, stores the desired state, wakes
// the reconciler and returns; callers poll for the outcome. Both APIs require a mutual TLS listener.
package api

import (
	"context"
	"crypto/x509"
	"log/slog"
	"net/http"

	"github.com/danielgtaylor/huma/v2"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/rest"
)

// Config configures a Server.
type Config struct {
	// Version is the version of metald.
	Version string
	// AtlasName is the only client common name that the Atlas API accepts.
	AtlasName string
	Logger    *slog.Logger
	// Metrics is optional and may be shared between servers.
	Metrics *rest.Metrics
}

// Server holds the injected services and the handlers.
type Server struct {
	Dependencies
	logger       *slog.Logger
	api          *rest.API
	fences       *fences
	verifyClient func(*x509.Certificate) error
}

// New returns the Atlas API.
func New(c Config, d Dependencies) *Server {
	s := newServer(c, d, pki.NamedAtlas(c.AtlasName), rest.Config{
		Title: "Freehold Metal", Description: "The API that Atlas, the regional controller, uses to manage a VM host.",
	})
	s.registerVMs()
	s.registerVolumes()
	s.registerStorageKeys()
	s.registerRestores()
	s.registerConsole()
	s.registerSnapshots()
	s.registerVMExports()
	s.registerMigrations()
	s.registerSync()
	s.registerLog()
	s.registerPublic()
	return s
}

// NewCoordination returns the API that a migration's destination host calls on its source host.
func NewCoordination(c Config, d Dependencies) *Server {
	s := newServer(c, d, pki.AnyNode, rest.Config{
		Title: "Freehold Metal: coordination", Description: "The API that a migration's destination host calls on its source host.",
	})
	s.registerCoordination()
	s.registerExports()
	return s
}

func newServer(c Config, d Dependencies, verifyClient func(*x509.Certificate) error, rc rest.Config) *Server {
	s := &Server{Dependencies: d, logger: c.Logger, fences: newFences(), verifyClient: verifyClient}
	rc.Version = c.Version
	rc.Logger = c.Logger
	rc.Metrics = c.Metrics
	rc.Prefixes = []string{"/"}
	rc.HideMethods = true
	rc.FallbackAccess = rest.View
	rc.CorrelationHeader = metalv1.RequestIDHeader
	rc.OperationHeader = metalv1.OperationIDHeader
	rc.Envelope = envelope
	rc.Problem = problemOf
	rc.Authenticate = s.authenticate
	rc.Authorize = authorize
	rc.Caller = caller
	rc.SecuritySchemes = map[string]*huma.SecurityScheme{"mutualTLS": {
		Type: "mutualTLS", Description: "A client certificate signed by the regional CA.",
	}}
	s.api = rest.New(http.NewServeMux(), rc)
	return s
}

// Handler returns the router.
func (s *Server) Handler() http.Handler { return s.api.Handler() }

// Document renders the OpenAPI document.
func (s *Server) Document() ([]byte, error) { return s.api.Document() }

type callerKey struct{}

// authenticate repeats the listener's certificate check, so that a misconfigured listener fails
// closed.
func (s *Server) authenticate(r *http.Request) (context.Context, error) {
	if r.TLS == nil || len(r.TLS.VerifiedChains) == 0 {
		return nil, rest.Unauthorized("a client certificate signed by the regional CA is required")
	}
	certificate := r.TLS.VerifiedChains[0][0]
	if s.verifyClient(certificate) != nil {
		return nil, rest.Forbidden("the client certificate is not authorized for this API")
	}
	return context.WithValue(r.Context(), callerKey{}, certificate.Subject.CommonName), nil
}

// authorize allows everything: each API has one kind of caller, which has full access.
func authorize(context.Context, rest.Access) error { return nil }

func caller(ctx context.Context) string {
	name, _ := ctx.Value(callerKey{}).(string)
	return name
}

// route describes an operation. Every method except GET counts as a mutation. status is the status
// code of a successful response, or 0 for the default.
func route(tag, method, path, id string, status int, summary, description string) rest.Operation {
	op := rest.Operation{
		Method: method, Path: path, ID: id, Access: rest.Edit, Status: status, Summary: summary, Description: description,
		Tags: []string{tag},
	}
	if method == http.MethodGet {
		op.Access = rest.View
	}
	return op
}

// describePath documents the path parameters of an operation that has no input type, in order.
func describePath(op *huma.Operation, descriptions ...string) {
	for i, description := range descriptions {
		op.Parameters[i].Description = description
	}
}
