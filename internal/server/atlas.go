package server

import (
	"context"
	"fmt"
	"net/netip"

	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
)

// atlasPlane holds the components that manage VMs.
type atlasPlane struct {
	mesh netip.Prefix
}

// atlasResources returns the kinds of Atlas. See [Server.resources].
func (s *Server) atlasResources() resource.Registry {
	return resource.Registry{
		addresses.Pools(s.atlas.mesh),
		addresses.Reserved(),
	}
}

func (s *Server) buildAtlas(ctx context.Context) error {
	if err := s.setMesh(ctx); err != nil {
		return fmt.Errorf("--mesh-prefix: %w", err)
	}
	return nil
}

func (s *Server) setMesh(ctx context.Context) (err error) {
	if s.atlas.mesh, err = addresses.ParseMesh(s.config.MeshPrefix); err != nil {
		return err
	}
	return addresses.SetMesh(ctx, s.Store, s.atlas.mesh)
}

// serveAtlas registers the routes that the kinds' definitions do not generate.
func (s *Server) serveAtlas(api *rest.API) {
}
