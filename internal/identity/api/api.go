// Package api serves login, self-service and token creation, and authenticates requests for the
// other APIs.
package api

import (
	"context"
	"net/http"
	"time"

	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/rest"
)

// API exposes an [identity.Service] over HTTP.
type API struct {
	service *identity.Service
	origins *http.CrossOriginProtection
	// ownTokens limits the creation of tokens by user UID.
	ownTokens *ratelimit.Keyed[string]
}

// New returns the API of a service.
func New(service *identity.Service) *API {
	return &API{
		service: service, origins: http.NewCrossOriginProtection(),
		ownTokens: ratelimit.New[string](ownTokenBurst, ownTokenInterval, time.Now),
	}
}

// Register adds the routes to the API that owns /api/v1, which must map errors with [Problem].
func (a *API) Register(api *rest.API) {
	a.registerAuth(api)
	a.registerTokens(api)
}

// Authorize returns an error unless the caller has the required role. It is for [rest.Config].
func Authorize(ctx context.Context, access rest.Access) error {
	p := identity.FromContext(ctx)
	if p == nil {
		return unauthenticated()
	}
	needed := identity.Role(access)
	if p.Role.Allows(needed) {
		return nil
	}
	return rest.InsufficientRole("user %q has role %q, but this operation requires %q", p.User, p.Role, needed)
}

// Caller returns the name of the authenticated user, or "". It is for [rest.Config].
func Caller(ctx context.Context) string {
	if p := identity.FromContext(ctx); p != nil {
		return p.User
	}
	return ""
}
