package server

import (
	"context"
	"net/http"
	"time"

	cloudapi "freehold.dev/freehold/internal/cloud/api"
	applyapi "freehold.dev/freehold/internal/cloud/apply/api"
	"freehold.dev/freehold/internal/cloud/importer"
	hubapi "freehold.dev/freehold/internal/hub/api"
	"freehold.dev/freehold/internal/hub/fleet"
	identityapi "freehold.dev/freehold/internal/identity/api"
	"freehold.dev/freehold/internal/identity/oidc"
	auditapi "freehold.dev/freehold/internal/kernel/audit/api"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/summary"
	"freehold.dev/freehold/internal/system"
	"freehold.dev/freehold/internal/web"
)

// buildAPI registers every route.
func (s *Server) buildAPI(context.Context) error {
	identityProvider, err := oidc.New(s.config.OIDC, s.rootKey.Key("freehold oidc flow key"), s.Logger, time.Now)
	if err != nil {
		return err
	}
	mux := http.NewServeMux()
	users := identityapi.New(s.Identity)
	config := rest.Config{
		Title: "Freehold", Version: s.config.Version, Prefixes: []string{"/"}, Logger: s.Logger, Metrics: s.requests, Leader: s.forwardTo,
		Description:  "The operator API of Freehold.",
		Authenticate: s.authenticateRuns(users.Authenticate), Authorize: identityapi.Authorize, Caller: identityapi.Caller,
		Problem: identityapi.Problem,
	}
	resources := s.resources()
	api := rest.New(mux, auditedRequests(resources, s.audit.Record).Configure(config))
	resources.Register(api, resource.Config{Store: audited(s.Store), Authorize: identityapi.Authorize})
	resources.RegisterManifests(api, resource.ManifestConfig{
		Store: s.Store, Authorize: identityapi.Authorize,
		Audited:     audited,
		Others:      hubapi.ManifestKinds(s.hubConfig()),
		LockTimeout: s.setLockTimeout(),
	})
	users.Register(api)
	users.RegisterSSO(api, identityProvider)
	cloudapi.Register(api, cloudapi.Config{
		Store: audited(s.Store), Secrets: s.applies, Machines: s.cloud.controllers.Access, Caller: identityapi.Caller,
		MaxCredentialTTL: s.config.MaxKubeconfigTTL, Mirror: s.config.ImageMirror,
	})
	cloudapi.RegisterImport(api, &importer.Importer{
		Store: audited(s.Store), States: s.applies, Dialer: s.cloud.controllers.Access.Dialer,
		Rules: s.cloudRules(),
	})
	cloudapi.RegisterRotation(api, audited(s.Store), s.cloud.controllers, identityapi.Caller)
	cloudapi.RegisterSnapshotData(api, audited(s.Store), s.cloud.snapshots, identityapi.Caller)
	applyapi.Register(api, applyapi.Config{Store: s.Store, Applies: s.applies, Planner: s.cloud.controllers, Caller: identityapi.Caller})
	s.serveAtlas(api)
	fleet.RegisterTokens(api, audited(s.Store))
	auditapi.Register(api, s.Store)
	summaries := summary.Register(api, summary.Config{
		Store: s.Store, Sources: withAdvice(append(resources.Summaries(), hubapi.Summaries(s.config.Version)...)), Logger: s.Logger, Authorize: identityapi.Authorize,
	})
	s.metrics.MustRegister(summaries)
	s.serveNotifications(api, resources, summaries)
	system.Register(api, s.status)
	web.Register(api, identityapi.CookieName)
	// OpenTofu's HTTP backend protocol, authenticated with a per-run credential.
	mux.Handle("/api/v1/tenants/{name}/state", s.applies.StateHandler())
	mux.Handle("/api/v1/tenants/{name}/state/lock", s.applies.StateHandler())
	config.Document = api
	others, err := s.serveHub(mux, config)
	if err != nil {
		return err
	}
	s.API = api
	s.Handler = api.Handler(others...)
	return nil
}
