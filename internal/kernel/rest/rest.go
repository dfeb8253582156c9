// Package rest serves typed HTTP operations and derives an OpenAPI document from their input and
// output types. Every request gets a correlation ID and is then authenticated, authorized and
// strictly decoded, in that order.
//
// Several APIs can share a mux, each with its own error envelope. Every operation must declare the
// access that it requires.
package rest

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"time"

	"github.com/danielgtaylor/huma/v2"
)

// Access is the permission level that an operation requires.
type Access string

// Access levels, each including the previous ones. Public requires no credentials.
const (
	Public Access = "public"
	View   Access = "view"
	Edit   Access = "edit"
	Admin  Access = "admin"
)

// DefaultMaxBody is the default limit on request bodies, in bytes.
const DefaultMaxBody = 1 << 20

// Config configures an API. Title, Version and Logger are required. Without Authenticate and
// Authorize, only public operations can be called.
type Config struct {
	Title, Version, Description string
	// Prefixes are the path prefixes that the API owns, such as "/api/v1". Unmatched requests under
	// them get a 404 or 405 in its envelope. A prefix may be nested in another API's.
	Prefixes []string
	Logger   *slog.Logger
	// Metrics may be shared by several APIs.
	Metrics *Metrics
	// MaxBody limits request bodies, in bytes (default DefaultMaxBody).
	MaxBody int64
	// Envelope returns the response body for a problem (default FailureEnvelope).
	Envelope func(context.Context, *Problem) any
	// ProblemType is the media type of the envelope (default "application/json").
	ProblemType string
	// Problem converts domain errors, and returns nil for others. Store errors are converted by
	// default.
	Problem func(error) *Problem
	// Authenticate identifies the caller and returns the context for the handler. Its errors are
	// converted like those of a handler.
	Authenticate func(*http.Request) (context.Context, error)
	// Authorize returns an error unless the caller in ctx has the given access.
	Authorize func(ctx context.Context, access Access) error
	// Caller returns the name of the caller in ctx, for the access and audit logs. Each name has
	// its own limits on memory and connections.
	Caller func(context.Context) string
	// CorrelationHeader carries the correlation ID (default RequestIDHeader).
	CorrelationHeader string
	// OperationHeader, if set, carries a second ID with which a client groups related requests. See
	// [ClientOperationID].
	OperationHeader string
	// HideMethods responds to an unsupported method with 404 instead of 405.
	HideMethods bool
	// FallbackAccess is the access required for unmatched requests under Prefixes (default Public).
	FallbackAccess Access
	// OnRejected is called before the response to every failed mutation. It must not block.
	OnRejected func(Rejection)
	// OnAccepted is called after every successful mutation, unless the handler called
	// [MarkAudited]. It must not block.
	OnAccepted func(Mutation)
	// Leader, if set, receives the authorized requests of every operation that is not marked
	// [Operation].AnyReplica. It must set the scheme and host of their URLs.
	Leader http.RoundTripper
	// Document, if set, is another API whose OpenAPI document this one shares.
	Document *API
	// SecuritySchemes are documented for non-public operations. The default is a bearer token, with
	// a matching WWW-Authenticate header on 401 responses.
	SecuritySchemes map[string]*huma.SecurityScheme
}

// Operation is one method on one path.
type Operation struct {
	Method string
	// Path is an http.ServeMux pattern, such as "/api/v1/tenants/{name}".
	Path string
	// ID names the operation in the OpenAPI document, logs and metrics ("list-tenants").
	ID string
	// Access is required.
	Access      Access
	Summary     string
	Description string
	Tags        []string
	// Status is the status code on success (default 200 with a body, 204 without).
	Status int
	// MaxBody overrides Config.MaxBody.
	MaxBody int64
	// Consumes is the media type of a RawBody input (default: any).
	Consumes string
	// Produces is the documented media type of a []byte or Stream output.
	Produces string
	// Hidden operations are not in the OpenAPI document.
	Hidden bool
	// Quiet logs successful requests at debug level, like reads.
	Quiet bool
	// AnyReplica marks an operation that needs no state outside the store; see [Config].Leader.
	AnyReplica bool
	// MaxDuration extends the time limit of 50 seconds for a slow operation.
	MaxDuration time.Duration
}

// Mutation describes a POST, PUT, PATCH or DELETE request.
type Mutation struct {
	Operation Operation
	// Request has its path values set and, if authenticated, the caller's context.
	Request *http.Request
	// Caller is empty if authentication failed.
	Caller    string
	RequestID string
}

// Rejection is a failed mutation.
type Rejection struct {
	Mutation
	Problem *Problem
}

// API is a set of operations that share an error envelope.
type API struct {
	config   Config
	mux      *http.ServeMux
	huma     huma.API
	security []map[string][]string
	methods  map[string]bool
	// challenge is the WWW-Authenticate header of 401 responses, if any.
	challenge []string
}

// New returns an API that registers its operations on mux. It panics if config is invalid.
func New(mux *http.ServeMux, config Config) *API {
	if config.Logger == nil {
		panic("rest: Config.Logger is required")
	}
	config.MaxBody = cmp.Or(config.MaxBody, DefaultMaxBody)
	if config.Envelope == nil {
		config.Envelope = FailureEnvelope
	}
	config.CorrelationHeader = cmp.Or(config.CorrelationHeader, RequestIDHeader)
	config.FallbackAccess = cmp.Or(config.FallbackAccess, Public)
	config.ProblemType = cmp.Or(config.ProblemType, "application/json")
	a := &API{mux: mux, methods: map[string]bool{}}
	if config.SecuritySchemes == nil {
		a.challenge = []string{`Bearer realm="freehold"`}
		config.SecuritySchemes = map[string]*huma.SecurityScheme{
			"bearer": {Type: "http", Scheme: "bearer", BearerFormat: "JWT"},
		}
	}
	a.config = config
	for name := range config.SecuritySchemes {
		a.security = append(a.security, map[string][]string{name: {}})
	}
	a.huma = huma.NewAPI(huma.Config{
		OpenAPI: newDocument(config),
		Formats: map[string]huma.Format{
			"application/json": huma.DefaultJSONFormat,
			// huma selects this format for its own errors, before transform replaces them.
			"application/problem+json": huma.DefaultJSONFormat,
		},
		DefaultFormat: "application/json",
		Transformers:  []huma.Transformer{a.transform},
	}, adapter{a})
	for _, prefix := range config.Prefixes {
		a.registerFallback(prefix)
	}
	return a
}

func newDocument(config Config) *huma.OpenAPI {
	if config.Document != nil {
		return config.Document.OpenAPI()
	}
	return &huma.OpenAPI{
		OpenAPI: "3.1.0",
		Info:    &huma.Info{Title: config.Title, Version: config.Version, Description: config.Description},
		Servers: []*huma.Server{{URL: "/", Description: "The server that serves this API."}},
		Components: &huma.Components{
			Schemas:         nullableRegistry{huma.NewMapRegistry(schemaPrefix, newSchemaNamer())},
			SecuritySchemes: config.SecuritySchemes,
		},
	}
}

// OpenAPI returns the document that describes the registered operations.
func (a *API) OpenAPI() *huma.OpenAPI { return a.huma.OpenAPI() }

// Document returns the OpenAPI document as deterministic, indented JSON.
func (a *API) Document() ([]byte, error) {
	b, err := json.MarshalIndent(a.huma.OpenAPI(), "", "  ")
	if err != nil {
		return nil, fmt.Errorf("render the OpenAPI document: %w", err)
	}
	return append(b, '\n'), nil
}

func (a *API) prepareOperation(op *Operation) {
	switch op.Access {
	case Public, View, Edit, Admin:
	default:
		panic(fmt.Sprintf("rest: %s %s: invalid access level %q", op.Method, op.Path, op.Access))
	}
	if op.ID == "" {
		panic(fmt.Sprintf("rest: %s %s: ID is required", op.Method, op.Path))
	}
	if op.MaxBody == 0 {
		op.MaxBody = a.config.MaxBody
	}
	op.Method = strings.ToUpper(op.Method)
	a.methods[op.Method] = true
}
