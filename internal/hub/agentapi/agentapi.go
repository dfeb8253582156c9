// Package agentapi serves the Hub's agent API (/agent/v1): enrollment, sessions, reports, commands,
// config versions, values and log responses.
//
// A session token names a node UID, a credential and a boot. All three are checked in the
// transaction that serves the request, so a deleted node, an old key or an old boot can neither
// read nor write.
package agentapi

import (
	"cmp"
	"context"
	"log/slog"
	"net/http"
	"net/netip"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"freehold.dev/freehold/internal/hub/fleet"
	"freehold.dev/freehold/internal/hub/lease"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/presence"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Prefix is the path prefix of the agent API.
const Prefix = "/agent/v1"

// SessionKeyPurpose is the key derivation label for [Config.Key].
const SessionKeyPurpose = "freehold hub agent sessions"

// Config configures the agent API.
type Config struct {
	Store    store.Store
	Ledger   *ledger.Ledger
	Presence *presence.Registry
	// Leases defaults to a keeper that nothing else reads.
	Leases *lease.Keeper
	// Values is required if the store has secrets.
	Values *fleet.Values
	// Key is the 32-byte key that signs session tokens and challenges.
	Key []byte
	// RefreshKey signs refresh credentials, and defaults to Key. It must never change. That is safe, because
	// a refresh credential is useless without the node's private key.
	RefreshKey []byte
	Version    string
	Logger     *slog.Logger
	// Metrics, if set, records HTTP request metrics.
	Metrics *rest.Metrics
	// Leader is as in [rest.Config].
	Leader http.RoundTripper
	// Registry, if set, receives the agent API's metrics.
	Registry prometheus.Registerer
	// Audit, if set, records rejected credential requests. It must not block.
	Audit func(audit.Entry)
	// Now is the clock (default time.Now).
	Now func() time.Time
	// Limits is optional.
	Limits Limits
	// WriteBurst is the KiB that a node can make the server write at once (default 20,000).
	WriteBurst int
}

type service struct {
	Config
	tokens   *tokens
	failures *ratelimit.Keyed[netip.Prefix]
	metrics  *metrics
	api      *rest.API
	// budget is the write budget of each credential, in KiB.
	budget *ratelimit.Keyed[string]
}

// New registers the agent API on mux.
func New(mux *http.ServeMux, c Config) (*rest.API, error) {
	if c.Now == nil {
		c.Now = time.Now
	}
	if c.Leases == nil {
		c.Leases = lease.New(c.Now)
	}
	c.Values = cmp.Or(c.Values, &fleet.Values{})
	if c.RefreshKey == nil {
		c.RefreshKey = c.Key
	}
	s := &service{Config: c, tokens: newTokens(c.Key, c.RefreshKey, c.Now), failures: c.Limits.newLimiter(c.Now)}
	s.budget = ratelimit.New[string](cmp.Or(c.WriteBurst, budgetBurst), budgetRefill, c.Now)
	var err error
	if s.metrics, err = newMetrics(c.Registry); err != nil {
		return nil, err
	}
	s.api = rest.New(mux, rest.Config{
		Title: "Freehold Hub: agents", Version: c.Version, Prefixes: []string{Prefix}, Logger: c.Logger, Metrics: c.Metrics, Leader: c.Leader,
		Envelope: problem.Envelope, Problem: toProblem, CorrelationHeader: problem.CorrelationHeader,
		Authenticate: s.authenticate, Authorize: authorize, Caller: caller,
	})
	s.registerCredentials()
	s.registerReports()
	s.registerCommands()
	s.registerLeases()
	s.registerConfigs()
	s.registerValues()
	s.registerRequests()
	return s.api, nil
}

// authorize requires only a session. Handlers restrict each request to the session's node.
func authorize(ctx context.Context, _ rest.Access) error {
	if sessionOf(ctx) == nil {
		return unauthorized("session required; create one with POST " + Prefix + "/session")
	}
	return nil
}

func caller(ctx context.Context) string {
	if c := sessionOf(ctx); c != nil {
		return "node:" + c.Subject
	}
	return ""
}
