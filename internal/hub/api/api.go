package api

import (
	"cmp"
	"context"
	"net/http"
	"strings"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/idempotency"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/watch"
)

const (
	nodesPath      = "/api/v1/nodes"
	nodePath       = nodesPath + "/{node_id}"
	streamsPath    = nodePath + "/streams"
	streamPath     = streamsPath + "/{stream_id}"
	operationsPath = "/api/v1/operations"
	configsPath    = "/api/v1/config-versions"
	componentsPath = "/api/v1/components"
	allStreamsPath = "/api/v1/streams"
	eventsPath     = allStreamsPath + "/events"
)

// validateID identifies the only POST operation that is not a mutation.
const validateID = "validate-config-version"

// Caller is the authenticated user of a request.
type Caller struct {
	User  string
	Admin bool
}

// Config configures the operator API. Now and Limit are optional.
type Config struct {
	Store  store.Store
	Ledger *ledger.Ledger
	Linter Linter
	// Components returns the components that the Linter accepts in pipelines.
	Components func() []hubv1.PipelineComponent
	Live       Live
	// Sealer encrypts responses stored for idempotent retries, which may contain tokens.
	Sealer idempotency.Sealer
	// Caller returns the caller of an authenticated request.
	Caller func(context.Context) Caller
	// CheckNodeOwner, if set, returns an error if the named node belongs to another object. Such a
	// node can be deleted only by force.
	CheckNodeOwner func(r store.Reader, node string) error
	// NodeOwner returns the metadata of that object, or nil. Only [ManifestKinds] needs it.
	NodeOwner func(r store.Reader, node string) (*store.Metadata, error)
	// Values, if set, describes the secrets and fleet variables that match a node.
	Values func(store.Reader, *hub.Node) ([]hubv1.ValueOnNode, error)
	// Version is the server's, with which those of the agents are compared.
	Version string
	// Now is the clock (default time.Now).
	Now func() time.Time
	// Limit is the mutation rate limit per user.
	Limit Limit
}

// Limit is a token bucket rate limit.
type Limit struct {
	Burst     int     // default 20,000
	PerSecond float64 // default 500
}

// Configure returns c with the Hub's path prefixes, correlation header and error format. record
// receives an audit entry for each rejected mutation.
func Configure(c rest.Config, record func(audit.Entry)) rest.Config {
	c.Prefixes = []string{nodesPath, allStreamsPath, operationsPath, configsPath, componentsPath}
	c.CorrelationHeader = problem.CorrelationHeader
	c.Envelope = problem.Envelope
	c.Problem = problem.FromError
	c.OnRejected = func(r rest.Rejection) {
		if r.Operation.ID != validateID {
			record(rejectionEntry(r))
		}
	}
	return c
}

func rejectionEntry(r rest.Rejection) audit.Entry {
	e := audit.Entry{
		Principal: r.Caller, CorrelationID: r.RequestID, Action: r.Operation.ID, Outcome: audit.Rejected,
		Address: audit.Address(r.Request), Code: problem.Code(r.Problem),
	}
	node := r.Request.PathValue("node_id")
	stream := r.Request.PathValue("stream_id")
	switch {
	case stream != "":
		e.Kind, e.Name = kindStream, hubv1.StreamName(node, stream)
	case strings.HasPrefix(r.Operation.Path, nodePath+"/config"): // also /configuration
		e.Kind, e.Name = kindStream, hubv1.StreamName(node, hubv1.NodeConfig)
	case strings.HasPrefix(r.Operation.Path, nodesPath):
		e.Kind, e.Name = kindNode, node
	case strings.HasPrefix(r.Operation.Path, operationsPath):
		e.Kind, e.Name = kindOperation, r.Request.PathValue("intent_id")
	default:
		e.Kind = kindConfig
	}
	return e
}

// Resource kinds in audit entries.
const (
	kindNode      = "node"
	kindStream    = "stream"
	kindOperation = "operation"
	kindConfig    = "config-version"
)

type service struct {
	Config
	limiter *ratelimit.Keyed[string]
	records idempotency.Records
	watches *watch.Server
}

func newService(config Config) *service {
	if config.Now == nil {
		config.Now = time.Now
	}
	interval := time.Duration(float64(time.Second) / cmp.Or(config.Limit.PerSecond, 500))
	return &service{
		Config:  config,
		limiter: ratelimit.New[string](cmp.Or(config.Limit.Burst, 20_000), interval, config.Now),
		records: idempotency.Records{Sealer: config.Sealer},
		watches: watch.NewServer(config.Store),
	}
}

// Register adds the Hub's operations to an API that was configured with [Configure].
func Register(a *rest.API, config Config) {
	s := newService(config)
	s.registerNodes(a)
	s.registerStreams(a)
	s.registerCompat(a)
	s.registerLive(a)
	s.registerDeadLetters(a)
	s.registerEvents(a)
	s.registerOperations(a)
	s.registerConfigs(a)
}

// routeGroup builds operations that share an OpenAPI tag.
type routeGroup string

func (tag routeGroup) get(path, id, summary string) rest.Operation {
	return rest.Operation{Method: http.MethodGet, Path: path, ID: id, Access: rest.View, Summary: summary, Tags: []string{string(tag)}}
}

func (tag routeGroup) write(method, path, id string, status int, summary, description string) rest.Operation {
	return rest.Operation{
		Method: method, Path: path, ID: id, Access: rest.Edit, Summary: summary, Description: description,
		Tags: []string{string(tag)}, Status: status,
	}
}

// NodePath holds the path parameters of a node.
type NodePath struct {
	Node string `path:"node_id" doc:"Name of the node."`
}

// StreamPath holds the path parameters of a stream.
type StreamPath struct {
	NodePath
	Stream string `path:"stream_id" doc:"Name of the stream."`
}

// Empty is a request body without fields.
type Empty struct{}
