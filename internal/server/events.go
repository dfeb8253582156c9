package server

import (
	"context"
	"encoding/hex"

	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/events"
	"freehold.dev/freehold/internal/kernel/resource"
)

// published returns the kinds whose changes any user can receive through NATS.
func published(resources resource.Registry) []events.Kind {
	kinds := []events.Kind{
		{Stored: hub.Nodes.Kind.Name, Name: "Node"},
		{Stored: hub.Streams.Kind.Name, Name: "Stream", Locate: events.ScopeFromName},
		{Stored: hub.Operations.Kind.Name, Name: "Operation", Locate: events.ScopeFromLabel(hub.LabelNode)},
		{Stored: hub.Configs.Kind.Name, Name: "Config"},
	}
	for _, kind := range resources {
		if k := kind.Describe(); k.Viewable() {
			kinds = append(kinds, events.Kind{Stored: k.Storage.Name, Name: k.Kind, Locate: k.Locate})
		}
	}
	return kinds
}

func (s *Server) buildEvents(context.Context) error {
	if s.config.NATSURL == "" && (s.config.NATSListen == "" || s.config.NATSListen == "off") {
		return nil
	}
	if s.config.NATSURL == "" && s.replica != nil {
		// Each leader would number the same events differently, so subscribers could not resume.
		s.addHealthCheck("events", func() (string, error) { return "off: with --database-url, events need --nats-url", nil })
		return nil
	}
	c := events.Config{
		Store: s.Store, Log: s.storeKinds(), Kinds: published(s.resources()), Logger: s.Logger, Registry: s.metrics,
		ServerID: hex.EncodeToString(s.rootKey.PermanentKey("freehold event stream")[:8]),
	}
	if s.config.NATSURL != "" {
		c.Remote = &events.Remote{URL: s.config.NATSURL, Credentials: s.config.NATSCreds, CA: s.config.NATSCA}
	} else {
		c.Embedded = &events.Embedded{Dir: s.config.Data.Join("nats"), Listen: s.config.NATSListen, TLS: s.tls, Authenticate: s.authenticateSubscriber}
	}
	service, err := events.New(c)
	if err != nil {
		return err
	}
	s.addHealthCheck("events", service.Health)
	s.workers = append(s.workers, service.Run)
	return nil
}

// authenticateSubscriber accepts a session token or an API token from a NATS client.
func (s *Server) authenticateSubscriber(ctx context.Context, token string) (events.Caller, error) {
	caller, err := s.Identity.Verify(ctx, token)
	if err != nil {
		return events.Caller{}, err
	}
	if !caller.Role.Allows(identity.RoleView) {
		return events.Caller{}, identity.ErrForbidden
	}
	return events.Caller{Name: caller.User, Admin: caller.Role.Allows(identity.RoleAdmin), ExpiresAt: caller.ExpiresAt}, nil
}
