package server

import (
	"slices"
	"time"

	"freehold.dev/freehold/internal/atlas"
	cloudapi "freehold.dev/freehold/internal/cloud/api"
	applyapi "freehold.dev/freehold/internal/cloud/apply/api"
	"freehold.dev/freehold/internal/hub"
	hubapi "freehold.dev/freehold/internal/hub/api"
	"freehold.dev/freehold/internal/hub/fleet"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/notify"
)

// resources returns the server's resource kinds, parents first. A line here gives a kind its
// storage, routes, discovery entry, audit records and events.
//
// It is first called before the server's components exist, so definitions may use their
// dependencies only in hooks.
func (s *Server) resources() resource.Registry {
	rules := s.cloudRules()
	return slices.Concat(resource.Registry{
		cloudapi.Tenants(rules, &s.cloud),
		cloudapi.NodeGroups(rules, &s.cloud),
		cloudapi.ConfigPatches(rules, &s.cloud),
		cloudapi.EtcdSnapshots(),
		cloudapi.EtcdRestores(func() cloudapi.ControlPlanes { return s.cloud.controllers }),
		cloudapi.Machines(rules, &s.cloud),
		cloudapi.Providers(),
		applyapi.Applies(),
		hubapi.Rollouts(s.hub.ledger, s.linter),
		fleet.Secrets(s.hub.values),
		fleet.Variables(s.hub.values),
		fleet.Tokens(),
		deletingSavedKeys(identity.UserDefinition(s.Identity)),
		identity.TokenDefinition(s.Identity),
		differences.Definition(),
		notify.Definition(s.rootKey),
	}, s.atlasResources(), s.config.Hooks.Resources)
}

// setLockTimeout returns how long a set of manifests may block other writes. An agent waits 8 seconds
// for the renewal of a stream's lease, and the leader of several replicas 5 seconds for its own.
func (s *Server) setLockTimeout() time.Duration {
	if s.config.DatabaseURL != "" {
		return 3 * time.Second
	}
	return 6 * time.Second
}

// storeKinds returns every kind in the server's store.
func (s *Server) storeKinds() []store.Kind {
	return slices.Concat(s.resources().StoreKinds(), hub.Kinds(), []store.Kind{identity.Sessions.Kind, atlas.HostEvidence.Kind, atlas.Fences.Kind})
}

// kinds returns the stored kinds for maintenance commands, which run without a server.
func kinds() []store.Kind { return new(Server).storeKinds() }
