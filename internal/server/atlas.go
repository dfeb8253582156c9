package server

import (
	"context"

	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
)

// atlasPlane holds the components that manage VMs.
type atlasPlane struct{}

// atlasResources returns the kinds of Atlas. See [Server.resources].
func (s *Server) atlasResources() resource.Registry {
	return resource.Registry{}
}

func (s *Server) buildAtlas(ctx context.Context) error {
	return nil
}

// serveAtlas registers the routes that the kinds' definitions do not generate.
func (s *Server) serveAtlas(api *rest.API) {
}
