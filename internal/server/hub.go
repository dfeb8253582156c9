package server

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"freehold.dev/freehold/internal/agent/engine/bento"
	"freehold.dev/freehold/internal/hub/agentapi"
	hubapi "freehold.dev/freehold/internal/hub/api"
	hubcontroller "freehold.dev/freehold/internal/hub/controller"
	"freehold.dev/freehold/internal/hub/fleet"
	"freehold.dev/freehold/internal/hub/lease"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/presence"
	"freehold.dev/freehold/internal/hub/recovery"
	"freehold.dev/freehold/internal/hub/rollout"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// hubPlane holds the components that manage streams.
type hubPlane struct {
	ledger   *ledger.Ledger
	presence *presence.Registry
	leases   *lease.Keeper
	values   *fleet.Values
}

func (s *Server) buildHub(ctx context.Context) error {
	s.hub = hubPlane{ledger: ledger.New(ledger.Config{}), presence: presence.New(time.Now)}
	err := s.Store.View(ctx, func(r store.Reader) (err error) {
		s.hub.leases, err = lease.Open(r, time.Now)
		return err
	})
	if err != nil {
		return fmt.Errorf("open stream leases: %w", err)
	}
	s.hub.values = &fleet.Values{Sealer: s.rootKey, Ledger: s.hub.ledger}
	values := &fleet.Controller{Store: s.Store, Values: s.hub.values, Wake: s.hub.presence.Wake}
	rollouts := &rollout.Controller{
		Store: s.Store, Ledger: s.hub.ledger, Logger: s.Logger,
		LastReport: s.hub.presence.LastReport, FirstFullReport: s.hub.presence.FirstFullReport, Traffic: s.hub.presence.Traffic,
		Leases: s.hub.leases, Backlog: s.hub.presence.Backlog,
	}
	diverged := &recovery.Controller{Store: s.Store, Ledger: s.hub.ledger, Linter: s.linter, FetchConfig: s.hub.presence.Config}
	if err := errors.Join(rollouts.Add(s.controllers), diverged.Add(s.controllers), values.Add(s.controllers)); err != nil {
		return err
	}
	controllers, err := hubcontroller.New(hubcontroller.Config{
		Store: s.Store, Ledger: s.hub.ledger, Presence: s.hub.presence, Logger: s.Logger, Registry: s.metrics,
	})
	if err != nil {
		return err
	}
	s.workers = append(s.workers, controllers.Run)
	return controllers.Add(s.controllers)
}

func (s *Server) hubConfig() hubapi.Config {
	return hubapi.Config{
		Store: s.Store, Ledger: s.hub.ledger, Linter: s.linter, Live: s.hub.presence, Sealer: s.rootKey, Version: s.config.Version,
		Components: bento.Components, CheckNodeOwner: s.checkNodeOwner, NodeOwner: s.nodeOwner, Values: s.hub.values.Describe,
		Caller: func(ctx context.Context) hubapi.Caller {
			c := identity.FromContext(ctx)
			return hubapi.Caller{User: c.User, Admin: c.Role.Allows(identity.RoleAdmin)}
		},
	}
}

// serveHub registers the Hub's operator API, which extends config, and its agent API.
func (s *Server) serveHub(mux *http.ServeMux, config rest.Config) ([]*rest.API, error) {
	operators := rest.New(mux, hubapi.Configure(config, s.audit.Record))
	hubapi.Register(operators, s.hubConfig())
	agents, err := agentapi.New(mux, agentapi.Config{
		Store: s.Store, Ledger: s.hub.ledger, Presence: s.hub.presence,
		Key: s.rootKey.Key(agentapi.SessionKeyPurpose), RefreshKey: s.rootKey.PermanentKey(agentapi.SessionKeyPurpose),
		Version: s.config.Version, Logger: s.Logger, Metrics: config.Metrics, Leader: config.Leader,
		Registry: s.metrics, Audit: s.audit.Record, Leases: s.hub.leases, Values: s.hub.values,
	})
	if err != nil {
		return nil, err
	}
	return []*rest.API{operators, agents}, nil
}
